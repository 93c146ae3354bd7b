"""Twelve streaming turns of the chat example, on three processes with PostgreSQL, while a node joins, leaves or dies."""

import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from tests.examples.chat_servers import chat_server, fake_server
from tests.stores.postgres import new_database
from tests.web.server import PATIENCE, Server

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

TURNS = 12
WORDS = 400  # 40 seconds, which is longer than the default times for a rebalance and for a leave
QUESTION = f"count to {WORDS}"
REPLY = " ".join(str(number + 1) for number in range(WORDS))


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 2 * PATIENCE
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.5)


class Cluster:
    """Three nodes. Each uses its number as the name of the model, so the fake knows where a turn runs."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.stack, self.folder, self.store = stack, folder, new_database()
        self.fake = stack.enter_context(fake_server(folder))
        self.nodes: list[Server] = []
        for _ in range(3):
            self.add_node()
        self.http = stack.enter_context(httpx.Client(base_url=self.nodes[0].url, timeout=PATIENCE, trust_env=False))
        wait_until(lambda: self.runs_turns_on(3))
        self.chats = [self.start_turn("acme", QUESTION) for _ in range(TURNS)]
        wait_until(lambda: all(self.http.get(chat).json()["partial"].startswith("1 2 3") for chat in self.chats))

    def add_node(self) -> None:
        self.nodes.append(self.stack.enter_context(chat_server(self.folder, self.fake, self.store, str(len(self.nodes)))))

    def start_turn(self, tenant: str, text: str) -> str:
        chat = f"/{tenant}/chats/" + str(self.http.post(f"/{tenant}/chats?title=x").json())
        self.http.post(f"{chat}/messages", json={"text": text, "request_id": "1"}).raise_for_status()
        return chat

    def runs_turns_on(self, count: int) -> bool:
        """Start a short turn for another tenant, and tell whether so many nodes have run one."""
        self.start_turn("other", "hello")
        return len(self.calls_by_node("hello")) == count

    def calls_by_node(self, text: str = QUESTION) -> Counter[int]:
        return Counter(int(node) for node, last in self.http.get(f"{self.fake.url}/calls").json()["model"] if last == text)

    def take_busiest_node(self) -> tuple[Server, int]:
        """Return the node with the most turns, and their number. Later requests go to another node."""
        [(number, turns)] = self.calls_by_node().most_common(1)
        self.http.base_url = self.nodes[number - 1].url
        return self.nodes[number], turns

    def check_that_each_turn_ends_and_is_charged_once(self) -> None:
        wait_until(lambda: all(self.http.get(chat).json().get("phase") == "idle" for chat in self.chats))
        for chat in self.chats:
            assert [line["content"] for line in self.http.get(chat).json()["lines"]] == [QUESTION, REPLY]
        assert self.http.get("/acme/chats").json()["spent"] == 10 * TURNS
        assert not any("Traceback" in node.log for node in self.nodes)
        print("calls of the model by node:", dict(self.calls_by_node()))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with ExitStack() as stack:
        yield Cluster(stack, tmp_path)


def test_node_that_joins_repeats_no_call_of_the_model(cluster: Cluster) -> None:
    cluster.add_node()
    wait_until(lambda: cluster.runs_turns_on(4))
    assert cluster.http.get(cluster.chats[-1]).json()["phase"] == "model"  # so shards have moved during the replies
    cluster.check_that_each_turn_ends_and_is_charged_once()
    assert cluster.calls_by_node().total() == TURNS


def test_node_that_leaves_repeats_no_call_of_the_model(cluster: Cluster) -> None:
    node, _ = cluster.take_busiest_node()
    node.stop()
    cluster.check_that_each_turn_ends_and_is_charged_once()
    assert cluster.calls_by_node().total() == TURNS


def test_turns_of_a_killed_node_continue_without_a_request_and_are_charged_once(cluster: Cluster) -> None:
    node, turns = cluster.take_busiest_node()
    node.process.kill()
    wait_until(lambda: cluster.calls_by_node().total() >= TURNS + turns)
    cluster.check_that_each_turn_ends_and_is_charged_once()
    assert cluster.calls_by_node().total() == TURNS + turns
