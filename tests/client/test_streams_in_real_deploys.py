"""A client reads streams while three real nodes are restarted, with the settings that the guide to rollouts gives."""

import random
import re
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

from casty_trio import ClusterClient
from casty_trio.errors import AskError
from tests.client.model_node import MODELS, TOKENS_PER_SECOND, Model
from tests.client.real_nodes import HOST, NAMES, ROOT, RealNodes
from tests.helpers.real_processes import until


@dataclass
class Reading:
    """One stream. ``node`` has sent its items, and the first one came after ``waited`` seconds."""

    node: str = ""
    waited: float = 0.0
    error: str = ""
    was_node_stopping: bool = False


class Deploy:
    """Three processes of `casty-trio node`, and the streams that a client reads from one ``kind`` of their actors."""

    def __init__(self, folder: Path, kind: str, config: str) -> None:
        self._nodes = RealNodes(folder, "tests.client.model_node:serve", config)
        self._kind = kind
        self._is_over = False
        self._rng = random.Random(1)
        self._readings: list[Reading] = []

    async def run(self, lengths: tuple[float, float], pause: float) -> list[Reading]:
        """Restart each node, with ``pause`` seconds before each stop. ``lengths`` is the range of a stream's seconds."""
        client = ClusterClient([(HOST, self._nodes.ports["n1"])], "s")
        async with self._nodes.running(), client, trio.open_nursery() as readers:
            await until(lambda: len(client.lookup(MODELS).instances) == len(NAMES))
            readers.start_soon(self._open_streams, client, lengths)
            for name in NAMES:
                await trio.sleep(pause)
                await self._nodes.restart(name)
            self._is_over = True
        return self._readings

    async def _open_streams(self, client: ClusterClient, lengths: tuple[float, float]) -> None:
        async with trio.open_nursery() as readers:
            while not self._is_over:
                readers.start_soon(self._read, client, round(self._rng.uniform(*lengths) * TOKENS_PER_SECOND))
                await trio.sleep(0.4)

    async def _read(self, client: ClusterClient, count: int) -> None:
        if self._kind == "service":
            model = client.proxy(Model, self._rng.choice(list(client.lookup(MODELS).instances)).ref)
        else:
            model = client.proxy(Model, client.entity_ref("models", str(self._rng.randrange(200))), call_timeout=60)
        reading = Reading()
        self._readings.append(reading)
        opened_at = trio.current_time()
        numbers: list[int] = []
        try:
            async with client.stream(model.tokens, count) as tokens:
                async for node, number in tokens:
                    if not numbers:
                        reading.node = node
                        reading.waited = trio.current_time() - opened_at
                    numbers.append(number)
        except AskError as error:
            reading.error = repr(error)
            reading.was_node_stopping = reading.node == self._nodes.stopping
        else:
            assert numbers == list(range(count))


def recommended_settings(kind: str) -> str:
    guide = (ROOT / "docs/how-to/roll-out.md").read_text("utf-8")
    [config] = re.findall(rf'```toml title="{kind}.toml"\n(.*?)```', guide, re.DOTALL)
    return str(config)


@pytest.mark.skipif(sys.platform == "win32", reason="it needs SIGTERM")
@pytest.mark.parametrize("kind", ["service", "sharded"])
@pytest.mark.parametrize(
    ("lengths", "pause"), [pytest.param((1, 2), 1, id="short"), pytest.param((5, 30), 20, id="full", marks=pytest.mark.long)]
)
async def test_no_stream_fails_in_a_rolling_deploy(
    kind: str, lengths: tuple[float, float], pause: float, tmp_path: Path
) -> None:
    """L28. The streams of a service do not wait, either."""
    readings = await Deploy(tmp_path, kind, recommended_settings(kind)).run(lengths, pause)
    assert [reading for reading in readings if reading.error] == []
    assert {reading.node for reading in readings} >= {"n2", "n3"}
    if kind == "service":
        assert max(reading.waited for reading in readings) < 2
