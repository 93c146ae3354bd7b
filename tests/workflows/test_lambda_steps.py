"""A lambda as a step, with real threads: virtual time calls it without one."""

from pathlib import Path

import anyio
import pytest

from casty_trio import ClusteredActorSystem, Workflow


async def fetch(url: str) -> str:
    return f"the page {url}"


class Download(Workflow[str, str]):
    async def run(self, url: str) -> str:
        return await self.ctx.step("fetch", lambda: fetch(url), replay_key=url, returns=str, attempts=1, on_failure="raise")


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_coroutine_that_a_lambda_returns_is_awaited(backend: str, tmp_path: Path) -> None:
    async def main() -> str:
        async with ClusteredActorSystem("web", store=tmp_path / "web.db") as system:
            system.serve(Download)
            download = system.workflow(Download, "first")
            await download.start("index")
            return await download.result()

    assert anyio.run(main, backend=backend) == "the page index"
