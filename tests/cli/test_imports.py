"""Names of classes and functions on the command line."""

import pytest

from casty_trio._cli.imports import import_object


@pytest.mark.parametrize("name", ["", ":Cart", ".shop:Cart"])
def test_name_without_a_module_is_refused_with_advice(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        import_object(name)
    assert "write MODULE:NAME" in capsys.readouterr().err
