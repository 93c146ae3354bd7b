"""The list of the running ids of a sharded type, from the inspector and from the command line."""

import json
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Any
from unittest.mock import patch

import pytest
import trio

from casty_trio import Actor, Behaviors, ClusterClient, ClusteredActorSystem
from casty_trio._base.env import RealEnv
from casty_trio._cli import commands
from casty_trio._cli.cluster import running
from casty_trio._monitoring import running_ids
from casty_trio.errors import RequestRefusedError, SettingsError
from casty_trio.settings import AccessSettings
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import NAME, PORT, cluster, run

IDS = sorted(f"{tenant}-{number}" for tenant in ("acme", "zeta") for number in range(60))

Homes = list[tuple[str, str]]


class Room(Actor):
    async def where(self) -> str:
        return self.ctx.cluster.node_id

    async def close(self) -> None:
        self.ctx.passivate()


def with_rooms(check: Callable[[Simulation, ClusterClient, Homes], Awaitable[None]]) -> None:
    """Run a check with two nodes. It gets the ids of the running rooms with their nodes."""

    def spawn(system: ClusteredActorSystem) -> None:
        system.spawn(Behaviors.sharded(Room, num_shards=8))

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", on_start=spawn, settings=AccessSettings(client_inspect=True)) as nodes:
            await nodes.form("n1", "n2")
            await nodes.systems["n1"].wait_for(2)
            async with ClusterClient([("n1", PORT)], NAME, env=sim.env("operator")) as client:
                await check(sim, client, [(each, await client.proxy(Room, each).where()) for each in IDS])

    run(scenario)


async def command(client: ClusterClient, *arguments: str) -> int:
    # `main` would need real time and sockets.
    options = commands._parser().parse_args(["running", *arguments, f"--system={NAME}"])  # pyright: ignore[reportPrivateUsage] # see above
    with patch.object(running, "create_client", return_value=nullcontext(client)):
        return await running.list_running(options, RealEnv())


def test_pages_have_each_id_once_with_its_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(running_ids, "CELLS_PER_BATCH", 7)

    async def check(sim: Simulation, client: ClusterClient, homes: Homes) -> None:
        found: Homes = []
        after: str | None = ""
        while after is not None:
            page = await client.inspector.running("Room", after=after, limit=40)
            assert len(page.entities) == 40
            found += [(each.id, each.node) for each in page.entities]
            after = page.after
        assert found == homes

    with_rooms(check)


def test_prefix_selects_the_ids_that_are_in_memory() -> None:
    async def check(sim: Simulation, client: ClusterClient, homes: Homes) -> None:
        await client.proxy(Room, "zeta-5").close()
        await trio.sleep(1)
        page = await client.inspector.running("Room", prefix="zeta-5")
        assert [each.id for each in page.entities] == [f"zeta-{number}" for number in range(50, 60)]

    with_rooms(check)


def test_later_page_shows_the_starts_and_stops_since_the_first() -> None:
    async def check(sim: Simulation, client: ClusterClient, homes: Homes) -> None:
        await client.inspector.running("Room", limit=1)
        for each in ("zeta-7", "zeta-8"):
            await client.proxy(Room, each).close()
        await trio.sleep(1)
        for each in ("zeta-8", "zeta-88"):
            await client.proxy(Room, each).where()
        page = await client.inspector.running("Room", after="zeta-6")
        assert [each.id for each in page.entities] == ["zeta-8", "zeta-88", "zeta-9"]

    with_rooms(check)


def test_wrong_arguments_are_refused() -> None:
    async def check(sim: Simulation, client: ClusterClient, homes: Homes) -> None:
        with pytest.raises(RequestRefusedError, match="no member has the sharded type Rom: the types are Room"):
            await client.inspector.running("Rom")
        wrong: list[dict[str, Any]] = [{"limit": 101}, {"prefix": 1}, {"after": "\ud800"}]
        for keywords in wrong:
            with pytest.raises(SettingsError, match=next(iter(keywords))):
                await client.inspector.running("Room", **keywords)

    with_rooms(check)


def test_command_reads_pages_up_to_its_limit(capsys: pytest.CaptureFixture[str]) -> None:
    async def check(sim: Simulation, client: ClusterClient, homes: Homes) -> None:
        assert await command(client, "Room", "--limit=110") == 0
        header, *rows, last = capsys.readouterr().out.splitlines()
        assert header.split() == ["ID", "NODE"]
        assert [tuple(row.split()) for row in rows] == homes[:110]
        assert last.startswith("and more")

    with_rooms(check)


def test_command_fails_if_a_node_is_silent(capsys: pytest.CaptureFixture[str]) -> None:
    async def check(sim: Simulation, client: ClusterClient, homes: Homes) -> None:
        sim.host("n2").crash()
        assert await command(client, "Room", "--prefix=acme", "--json") == 1
        output = capsys.readouterr()
        listed = json.loads(output.out)
        assert [each["id"] for each in listed["entities"]] == [each for each, node in homes[:60] if node == "n1"]
        assert listed["silent"] == ["n2"]
        assert "incomplete, because n2 did not reply" in output.err

    with_rooms(check)
