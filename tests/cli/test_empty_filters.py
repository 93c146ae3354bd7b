"""An unset variable in a script must not widen an action to all workflows."""

from contextlib import suppress

import pytest

from casty_trio._cli.commands import main


@pytest.mark.parametrize("selection", [[""], ["--reason", ""], ["--queue", ""]])
def test_action_on_all_refuses_an_empty_filter(selection: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with suppress(SystemExit):
        main(["cancel", *selection, "--all", "--yes"])
    assert "an empty filter would match all workflows" in capsys.readouterr().err
