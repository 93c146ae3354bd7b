"""The command ``login-link``."""

import anyio
import httpx
import pytest

from casty_trio import ClusteredActorSystem, web
from casty_trio._cli.commands import main

SECRET = "bNIA8DCreilI_KpNU4PN6mlBfU1D7dhE3UCgnlckLCo"


@pytest.mark.parametrize("secret", [None, SECRET])
def test_link_logs_in(secret, tmp_path, capsys, monkeypatch):
    if secret:
        monkeypatch.setenv("CASTY_SECRET", secret)

    async def follow_link():
        async with ClusteredActorSystem("shop", store=tmp_path / "db", secret=secret) as node:
            await node.wait_for(1)
            command = ["login-link", "http://shop.example", "--system=shop", f"--store={tmp_path / 'db'}"]
            assert await anyio.to_thread.run_sync(main, command) == 0
            async with httpx.AsyncClient(transport=httpx.ASGITransport(web.admin_app(node))) as browser:
                return await browser.get(capsys.readouterr().out.strip())

    assert anyio.run(follow_link).status_code == 303


def test_command_without_a_secret_names_its_options(capsys):
    assert main(["login-link", "--system=shop"]) == 1
    assert "give --store" in capsys.readouterr().err
