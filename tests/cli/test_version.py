"""``casty-trio --version``."""

from importlib.metadata import version

import pytest

import casty_trio
from casty_trio._cli.commands import main


def test_command_and_package_name_the_installed_version(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        main(["--version"])
    assert capsys.readouterr().out == f"casty-trio {casty_trio.__version__}\n"
    assert casty_trio.__version__ == version("casty-trio")


@pytest.mark.parametrize("value", ["1", "0.1.0"])
def test_variable_with_a_version_is_no_option(monkeypatch: pytest.MonkeyPatch, value: str) -> None:
    """Images often have such a variable."""
    monkeypatch.setenv("CASTY_VERSION", value)
    assert main(["secret"]) == 0
