"""``python -m casty_trio secret`` and ``cert``: usable secrets and certificates, in files that only the owner can read."""

import os
import stat
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from casty_trio._base.env import RealEnv
from casty_trio._cli.commands import main
from casty_trio._wire.transport.authentication import SharedSecret
from casty_trio.tls import Config

ROOT = Path(__file__).parents[2]


class LaterEnv(RealEnv):
    """The real environment, some days later."""

    def __init__(self, days: float) -> None:
        super().__init__()
        self._days = days

    def wall_time(self) -> float:
        return super().wall_time() + self._days * 86_400


def run(*arguments: object, env: RealEnv | None = None) -> int:
    return main([str(argument) for argument in arguments], env)


def error_of(capsys: pytest.CaptureFixture[str], *arguments: object, env: RealEnv | None = None) -> str:
    """Run a command that has to fail, and return its error text."""
    assert run(*arguments, env=env) == 1
    return capsys.readouterr().err


@pytest.fixture
def certificates(tmp_path: Path) -> Path:
    """A folder with an authority, a node's certificate and a client's."""
    assert run("cert", "ca", "--out", tmp_path) == 0
    assert run("cert", "node", "node-1", "--cluster", "shop", "--ca", tmp_path, "--out", tmp_path) == 0
    assert run("cert", "client", "web", "--cluster", "shop", "--ca", tmp_path, "--out", tmp_path) == 0
    return tmp_path


def read(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


def test_secret_command_prints_a_new_secret_each_time(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("secret") == run("secret") == 0
    one, other = capsys.readouterr().out.split()
    assert one != other
    assert len(one) == 43
    SharedSecret(one)


def test_certificates_are_valid_for_nodes_and_clients(certificates: Path) -> None:
    node = Config.from_paths(certificates / "node-1.pem", certificates / "ca.pem", certificates / "node-1.key")
    client = Config.from_paths(certificates / "web.pem", certificates / "ca.pem", certificates / "web.key")
    node.check_own("shop", "node", "node-1")
    client.check_own("shop", "client")
    assert "casty://shop/node/node-1" in repr(node)
    assert "casty://shop/client/web" in repr(client)


def test_certificates_have_usages_and_expiry_dates(certificates: Path) -> None:
    now = datetime.now(UTC)
    ca, node, client = (read(certificates / f"{name}.pem") for name in ("ca", "node-1", "web"))
    uses = [set(each.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value) for each in (node, client)]
    server_and_client = {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH}
    assert uses == [server_and_client, {ExtendedKeyUsageOID.CLIENT_AUTH}]
    assert ca.extensions.get_extension_for_class(x509.BasicConstraints).value == x509.BasicConstraints(True, 0)
    for each, days in ((ca, 3_650), (node, 90), (client, 90)):
        assert abs(each.not_valid_after_utc - now - timedelta(days=days)) < timedelta(minutes=1)
        assert each.not_valid_before_utc < now
    assert not node.extensions.get_extension_for_class(x509.BasicConstraints).value.ca


def test_files_are_readable_by_the_owner_only(certificates: Path) -> None:
    files = sorted(path.name for path in certificates.iterdir())
    assert files == ["ca.key", "ca.pem", "node-1.key", "node-1.pem", "web.key", "web.pem"]
    assert {stat.S_IMODE(path.stat().st_mode) for path in certificates.iterdir()} == {0o600}


def test_new_folder_is_accessible_to_the_owner_only(tmp_path: Path) -> None:
    folder = tmp_path / "certificates"
    assert run("cert", "ca", "--out", folder) == 0
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700


def test_certificate_without_a_name_is_valid_for_every_node(certificates: Path) -> None:
    assert run("cert", "node", "--cluster", "shop", "--ca", certificates, "--out", certificates) == 0
    Config.from_paths(certificates / "node.pem", certificates / "ca.pem", certificates / "node.key").check_own(
        "shop", "node", "whoever"
    )


def test_existing_files_are_not_overwritten(certificates: Path, capsys: pytest.CaptureFixture[str]) -> None:
    before = {path: path.read_bytes() for path in certificates.iterdir()}
    for command in (
        ["ca"],
        ["node", "node-1", "--cluster", "x", "--ca", certificates],
        ["client", "ca", "--cluster", "x", "--ca", certificates],
    ):
        assert "not overwritten" in error_of(capsys, "cert", *command, "--out", certificates)
    assert {path: path.read_bytes() for path in certificates.iterdir()} == before


def test_no_key_is_left_if_the_certificate_exists(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "ca.pem").write_text("somebody's")
    assert "not overwritten" in error_of(capsys, "cert", "ca", "--out", tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["ca.pem"]


def test_no_certificate_is_left_if_the_key_exists(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "ca.key").write_text("somebody's")
    assert "not overwritten" in error_of(capsys, "cert", "ca", "--out", tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["ca.key"]


def test_symbolic_links_are_not_followed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    target = tmp_path / "elsewhere"
    (tmp_path / "ca.key").symlink_to(target)
    assert "not overwritten" in error_of(capsys, "cert", "ca", "--out", tmp_path)
    assert not target.exists()


@pytest.mark.parametrize("name", ["", ".", "..", "a/b", "../x", "a b", "x" * 65, "ü", "a\n", "-" * 65])
def test_invalid_names_are_refused(certificates: Path, capsys: pytest.CaptureFixture[str], name: str) -> None:
    before = sorted(certificates.iterdir())
    common = ["--ca", certificates, "--out", certificates]
    assert "not a valid name for a" in error_of(capsys, "cert", "node", "--cluster", "shop", *common, "--", name)
    assert "not a valid name for a" in error_of(capsys, "cert", "client", f"--cluster={name}", *common)
    assert "not a valid name for a" in error_of(capsys, "cert", "ca", f"--name={name}", "--out", certificates)
    assert sorted(certificates.iterdir()) == before


def test_unusable_authorities_are_refused(certificates: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    command = ["cert", "node", "new", "--cluster", "shop", "--out", certificates]
    assert "ca.pem" in error_of(capsys, *command, "--ca", tmp_path / "nowhere")
    assert "has expired" in error_of(capsys, *command, "--ca", certificates, env=LaterEnv(4_000))
    assert run("cert", "ca", "--out", tmp_path / "other") == 0
    os.replace(tmp_path / "other" / "ca.key", certificates / "ca.key")
    assert "do not belong together" in error_of(capsys, *command, "--ca", certificates)
    (certificates / "ca.key").write_text("nothing")
    assert "cannot be read" in error_of(capsys, *command, "--ca", certificates)
    assert not (certificates / "new.pem").exists()


def test_certificate_has_to_be_valid_for_a_day_at_least(certificates: Path, capsys: pytest.CaptureFixture[str]) -> None:
    command = ["cert", "node", "new", "--cluster", "shop", "--ca", certificates, "--out", certificates]
    assert "--days must be a whole number, 1 or more, not 0" in error_of(capsys, *command, "--days", "0")
    assert not (certificates / "new.pem").exists()


def test_certificate_expires_with_its_authority_at_the_latest(certificates: Path) -> None:
    later = LaterEnv(3_640)
    assert run("cert", "node", "late", "--cluster", "shop", "--ca", certificates, "--out", certificates, env=later) == 0
    assert read(certificates / "late.pem").not_valid_after_utc == read(certificates / "ca.pem").not_valid_after_utc


@pytest.mark.parametrize("command", ["", "cert", "cert node x", "secret of mine", "cert ca --force"])
def test_invalid_command_lines_print_the_usage(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(command.split())
    assert caught.value.code == 2
    assert "usage: python -m casty_trio" in capsys.readouterr().err


def test_cryptography_is_imported_only_when_it_is_needed() -> None:
    code = "import sys, casty_trio, casty_trio.tls; sys.exit('cryptography' in sys.modules)"
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    assert subprocess.run([sys.executable, "-c", code], env=environment, check=False).returncode == 0
    command = [sys.executable, "-W", "error", "-m", "casty_trio", "secret"]
    completed = subprocess.run(command, env=environment, check=True, capture_output=True, text=True)
    SharedSecret(completed.stdout)


@pytest.mark.parametrize(
    "command",
    [
        "node --system=shop --secret-file",
        "node --system=shop --secret-env",
        "node --system=shop --http=127.0.0.1:0 --http-token-file",
        "node --system=shop --cert=node-1.pem --ca=ca.pem --key",
        "cert node --cluster=shop --out=other --ca",
    ],
)
def test_secret_in_place_of_its_path_or_variable_is_not_printed(
    command: str, certificates: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(certificates)
    error = error_of(capsys, *command.split(), "hunter2")
    assert command.rpartition(" ")[2] in error
    assert "hunter2" not in error


def test_key_that_the_shell_has_split_is_not_printed(certificates: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        run("members", "--system=shop", *f"--key={(certificates / 'web.key').read_text()}".split())
    assert "unrecognized arguments: <hidden" in capsys.readouterr().err
