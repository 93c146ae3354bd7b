"""The room example with real processes, PostgreSQL and WebSocket clients."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from threading import Event

import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from examples.room.room import HISTORY
from tests.examples.room_servers import Servers
from tests.stores.postgres import new_database
from tests.web.server import PATIENCE

pytestmark = [pytest.mark.servers, pytest.mark.timeout(300)]

ROOMS = 6
TOKENS = 60  # six seconds
QUESTION = f"Can you count to {TOKENS}?"
ANSWER = "".join(f"{number + 1} " for number in range(TOKENS))
POSTS = HISTORY // 2 - 5  # of each user, so that a room forgets none


def open_room(gateway, room, user):
    return connect(f"ws://127.0.0.1:{gateway.port}/room?room_id={room}&token={user}", proxy=None)


class User:
    """Does what the page does, and checks that no update takes back what it has shown."""

    def __init__(self, name, room, gateways):
        self.name, self.room, self.gateways = name, room, gateways
        self.posted, self.unconfirmed, self.messages = {}, {}, {}

    def post(self, text):
        post_id = str(len(self.posted))
        self.posted[f"{self.name}/{post_id}"] = self.unconfirmed[post_id] = text

    def run(self, stop):
        for gateway in self.gateways:
            with suppress(ConnectionClosed), open_room(gateway, self.room, self.name) as socket:
                sent = set()
                while not stop.is_set():
                    for post_id, text in self.unconfirmed.copy().items():
                        if post_id not in sent:
                            sent.add(post_id)
                            socket.send(json.dumps({"id": post_id, "text": text}))
                    with suppress(TimeoutError):
                        self.apply(json.loads(socket.recv(0.1)))
                return
        pytest.fail("a healthy gateway has closed its WebSocket")

    def apply(self, update):
        match update:
            case {"type": "Confirmed", "id": post_id}:
                del self.unconfirmed[post_id]
            case {"type": "State", "messages": messages}:
                for old, new in zip(self.messages.values(), messages[: len(self.messages)], strict=True):
                    assert new["id"] == old["id"]
                    assert new["text"].startswith(old["text"])
                self.messages = {message["id"]: message for message in messages}
                assert len(self.messages) == len(messages)
            case {"part": {"id": message_id, "text": text} as part}:
                before = self.messages.get(message_id, {"text": ""})["text"]
                self.messages = self.messages | {message_id: part | {"text": before + text}}

    def texts(self, *, done):
        return {message["id"]: message["text"] for message in self.messages.values() if message["done"] == done}


class Crowd:
    """Ann and Bob in each room. Each user is a thread."""

    def __init__(self, stack, doomed, healthy):
        self.anns = [User("ann", f"acme/{number}", [doomed, healthy]) for number in range(ROOMS)]
        self.bobs = [User("bob", ann.room, [healthy]) for ann in self.anns]
        self.users = self.anns + self.bobs
        threads, stop = stack.enter_context(ThreadPoolExecutor(len(self.users))), Event()
        stack.callback(stop.set)
        self.runs = [threads.submit(user.run, stop) for user in self.users]

    def wait_until(self, condition, *, posts=0):
        """Meanwhile, each user posts twice a second, until it has so many posts."""
        deadline = time.monotonic() + PATIENCE
        while not condition():
            assert time.monotonic() < deadline
            assert not [run.result() for run in self.runs if run.done()]
            for user in self.users:
                if len(user.posted) < posts:
                    user.post(f"post {len(user.posted)}")
            time.sleep(0.5)

    def start_answers(self):
        answer_id = f"bot/ann/{len(self.anns[0].posted)}"
        for ann in self.anns:
            ann.post(QUESTION)
        self.wait_until(lambda: all(answer_id in bob.texts(done=False) for bob in self.bobs))

    def has_seen_everything(self):
        for ann, bob in zip(self.anns, self.bobs, strict=True):
            posts = ann.posted | bob.posted
            expected = posts | {f"bot/{post_id}": ANSWER for post_id, text in posts.items() if text == QUESTION}
            if any(user.unconfirmed or user.texts(done=True) != expected for user in (ann, bob)):
                return False
        return True


def test_deploy_and_kills_lose_no_post_show_none_twice_and_finish_each_answer(tmp_path):
    config = tmp_path / "hasty.toml"
    config.write_text("[sharding]\nleave_timeout = 4.0\n")  # by default, a leave would wait for these answers
    with Servers(tmp_path, new_database()) as servers:
        old = [servers.node("--config", str(config)) for _ in range(2)]
        doomed, healthy = servers.gateway(), servers.gateway()
        crowd, new = Crowd(servers, doomed, healthy), []
        for number, node in enumerate(old):
            new.append(servers.node())
            crowd.start_answers()
            node.process.terminate()
            crowd.wait_until(lambda node=node: node.process.poll() is not None, posts=(number + 1) * POSTS // 3)
        assert any("its work was cancelled" in node.log for node in old)

        crowd.start_answers()
        new[0].process.kill()
        crowd.wait_until(lambda: "is unreachable" in new[1].log, posts=POSTS)
        doomed.process.kill()  # while its posts wait for the rooms of the dead node
        crowd.wait_until(crowd.has_seen_everything, posts=POSTS)

        for ann, bob in zip(crowd.anns, crowd.bobs, strict=True):
            with open_room(healthy, ann.room, "ann") as socket:
                stored = json.loads(socket.recv(PATIENCE))["messages"]
            assert stored == list(ann.messages.values()) == list(bob.messages.values())
        assert not any("Traceback" in server.log for server in servers.all)


def test_gateway_refuses_unknown_users_bad_rooms_and_bad_posts(tmp_path):
    bad_posts = ["{", b"{}", '{"id": "1", "text": "\\ud800"}', '{"id": "../1", "text": "hi"}']
    with Servers(tmp_path, str(tmp_path / "rooms.db")) as servers:
        servers.node()
        gateway = servers.gateway()
        with open_room(gateway, "acme/lobby", "nobody") as socket, pytest.raises(ConnectionClosed, match=r"1008.*unknown"):
            socket.recv(PATIENCE)
        for room in ("lobby", "acme/a%00", "acme/" + "x" * 1000):
            with open_room(gateway, room, "ann") as socket, pytest.raises(ConnectionClosed, match=r"1008.*TENANT/NAME"):
                socket.recv(PATIENCE)
        for post in bad_posts:
            with open_room(gateway, "acme/lobby", "ann") as socket:
                socket.send(post)
                with pytest.raises(ConnectionClosed, match=r"1008.*not valid"):
                    list(socket)
        with open_room(gateway, "acme/lobby", "ann") as socket:
            for text in ("  ", "x" * 501, "x" * 500):
                socket.send(json.dumps({"id": "1", "text": text}))
            answers = (update["type"] for update in map(json.loads, socket) if "id" in update)
            assert list(islice(answers, 3)) == ["Rejected", "Rejected", "Confirmed"]
        assert not any("Traceback" in server.log for server in servers.all)
