import pytest

from casty_trio._durable.engine.type_records import TypeRecords


@pytest.fixture(autouse=True)
def behaviors_without_records(monkeypatch: pytest.MonkeyPatch) -> None:
    """These tests count the rows of one behaviour, or break its commits. The record of its type would add one of each."""
    monkeypatch.setattr(TypeRecords, "add_behavior", lambda *_: None)
