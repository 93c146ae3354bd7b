"""Settings, secrets, tokens and certificates as editors save them."""

import anyio
import httpx
import pytest

from casty_trio import ClusterClient, ClusteredActorSystem, Settings, web
from casty_trio._cli.commands import main
from casty_trio.errors import SettingsError
from casty_trio.tls import Config

SECRET = "bNIA8DCreilI_KpNU4PN6mlBfU1D7dhE3UCgnlckLCo"


def save(path, text, encoding="utf-8-sig"):
    """Write a file with a byte order mark, CRLF, and spaces at the ends of its lines."""
    path.write_bytes("".join(f"{line}  \r\n" for line in text.splitlines()).encode(encoding))
    return path


@pytest.fixture
def certificates(tmp_path):
    assert main(["cert", "ca", f"--out={tmp_path}"]) == 0
    assert main(["cert", "node", "a", "--cluster=shop", f"--ca={tmp_path}", f"--out={tmp_path}"]) == 0
    return [tmp_path / name for name in ("a.pem", "ca.pem", "a.key", "ca.key")]


def test_settings_are_read(tmp_path):
    assert Settings.from_toml(save(tmp_path / "a.toml", "[actors]\ngrace = 2.0")).actors.grace == 2.0


def test_settings_in_utf16_are_refused(tmp_path):
    with pytest.raises(SettingsError, match="save it as UTF-8"):
        Settings.from_toml(save(tmp_path / "a.toml", "[actors]\ngrace = 2.0", "utf-16"))


def test_secret_file_gives_the_same_login_link(tmp_path, capsys):
    (tmp_path / "clean").write_text(SECRET)
    for file in (tmp_path / "clean", save(tmp_path / "saved", SECRET)):
        assert main(["login-link", "--system=shop", f"--secret-file={file}"]) == 0
    clean, saved = capsys.readouterr().out.splitlines()
    assert saved == clean


def test_empty_variable_from_a_file_with_crlf_is_ignored(monkeypatch):
    monkeypatch.setenv("CASTY_SECRET", SECRET)
    monkeypatch.setenv("CASTY_SECRET_FILE", "\r")
    assert main(["login-link", "--system=shop"]) == 0


@pytest.mark.parametrize("option", ["--secret-file", "--http-token-file"])
def test_secret_or_token_in_utf16_is_refused(option, tmp_path, capsys):
    file = save(tmp_path / "saved", SECRET, "utf-16")
    assert main(["node", "--system=shop", "--port=0", "--http=127.0.0.1:1", f"{option}={file}"]) == 1
    assert f"{option} is in another encoding: save it as UTF-8" in capsys.readouterr().err


def test_secret_and_token_that_a_program_reads_are_the_clean_ones(tmp_path):
    text = save(tmp_path / "saved", SECRET).read_text("utf-8")

    async def log_in():
        async with ClusteredActorSystem("shop", secret=SECRET) as node, ClusterClient([node.address], "shop", secret=text):
            transport = httpx.ASGITransport(web.admin_app(node, token=text))
            async with httpx.AsyncClient(transport=transport) as browser:
                return await browser.get(f"http://localhost/?token={SECRET}")

    assert anyio.run(log_in).status_code == 303


def test_certificates_are_read(certificates, tmp_path):
    for file in certificates:
        save(file, file.read_text())
    assert Config.from_paths(*certificates[:3]).node_id("shop") == "a"
    assert main(["cert", "node", "b", "--cluster=shop", f"--ca={tmp_path}", f"--out={tmp_path}"]) == 0


@pytest.mark.parametrize("index", range(3))
def test_certificate_in_utf16_is_refused(certificates, index):
    save(certificates[index], certificates[index].read_text(), "utf-16")
    with pytest.raises(SettingsError, match="UTF-8"):
        Config.from_paths(*certificates[:3])
