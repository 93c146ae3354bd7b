"""The program of the clients. It calls until its input ends, and then prints the outcome of each call as JSON."""

import json
import os
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import count

import anyio

from casty_trio import ClusterClient
from casty_trio.errors import AskError
from tests.compatibility.upgrade.ledger import CALLER, caller_of, release
from tests.compatibility.upgrade.shop import (
    NEIGHBOURS,
    TILL,
    TIMEOUT,
    Account,
    Alarm,
    Basket,
    Hall,
    Manager,
    Office,
    Room,
    Till,
    deliver,
)

PAUSE = 0.5
"""Seconds between two bursts of calls to one recipient."""

GAP = 0.005
"""Seconds between two calls of a burst. Tasks that start together would send their calls in any order."""


@dataclass(frozen=True)
class Kind:
    """One kind of call.

    Attributes:
        call: makes a call with the id of a recipient and a token, and returns the reply, which is that token.
        recipients: the number of ids. Both clients call the same ones.
        open_calls: the number of calls to one recipient that a client makes without waiting for their replies.
        may_repeat: whether a call may be handled twice.
        is_ordered: whether a recipient has to handle the calls of one client in their order.
        read: returns the tokens that a recipient has stored. Without it, those in the ledger count.
    """

    call: Callable[[ClusterClient, str, str], Awaitable[str]]
    recipients: int = 1
    open_calls: int = 3
    may_repeat: bool = False
    is_ordered: bool = True
    read: Callable[[ClusterClient, str], Awaitable[list[str]]] | None = None

    @property
    def ids(self) -> list[str]:
        return [f"id-{number}" for number in range(self.recipients)]


async def run_job(client: ClusterClient, _: str, token: str) -> str:
    started = await client.job(deliver).start(token)
    with anyio.fail_after(TIMEOUT):
        return await started.result()


async def tell_room(client: ClusterClient, key: str, token: str) -> str:
    room = client.proxy(Room, key, call_timeout=TIMEOUT)
    client.tell(room.add, token)

    # Without a wait for the room, the tells would pile up on a slow machine.
    await room.ping()
    return token


KINDS = {
    "entity": Kind(
        lambda client, key, token: client.entity(Account, key, call_timeout=TIMEOUT).add(token),
        recipients=4,
        is_ordered=False,  # S2 promises the order only for the calls of an `Actor`
        read=lambda client, key: client.entity(Account, key, call_timeout=TIMEOUT).tokens(),
    ),
    "kept": Kind(
        lambda client, key, token: client.proxy(Basket, key, call_timeout=TIMEOUT).add(token),
        recipients=4,
        read=lambda client, key: client.proxy(Basket, key, call_timeout=TIMEOUT).tokens(),
    ),
    "sharded": Kind(lambda client, key, token: client.proxy(Room, key, call_timeout=TIMEOUT).add(token), recipients=4),
    "sharded-idempotent": Kind(
        lambda client, key, token: client.proxy(Room, key, call_timeout=TIMEOUT).put(token), recipients=2, may_repeat=True
    ),
    "singleton": Kind(lambda client, _, token: client.proxy(Manager, call_timeout=TIMEOUT).add(token)),
    "singleton-idempotent": Kind(
        lambda client, _, token: client.proxy(Manager, call_timeout=TIMEOUT).put(token), may_repeat=True
    ),
    "service": Kind(lambda client, _, token: client.proxy(Till, TILL, call_timeout=TIMEOUT).add(token), is_ordered=False),
    "service-idempotent": Kind(
        lambda client, _, token: client.proxy(Till, TILL, call_timeout=TIMEOUT).put(token), may_repeat=True, is_ordered=False
    ),
    "job": Kind(run_job, open_calls=2, is_ordered=False),
    "tell": Kind(tell_room, recipients=4, open_calls=2),
    "call-of-a-node": Kind(
        lambda client, key, token: client.proxy(Hall, key, call_timeout=TIMEOUT).relay(token),
        recipients=4,
        open_calls=1,
    ),
    "stored-tell": Kind(
        lambda client, key, token: client.entity(Office, key, call_timeout=TIMEOUT).post(token),
        recipients=NEIGHBOURS,
        open_calls=1,
        is_ordered=False,
        read=lambda client, key: client.entity(Office, key, call_timeout=TIMEOUT).tokens(),
    ),
    "kept-timer": Kind(
        lambda client, _, token: client.proxy(Alarm, token, call_timeout=TIMEOUT).set(token),
        open_calls=1,
        is_ordered=False,
    ),
}


class Load:
    """The calls of one client. A token has the form kind/client/id/number.

    Attributes:
        confirmed: the tokens of the calls that have succeeded.
        failed: the error, by token.
    """

    def __init__(self, client: ClusterClient) -> None:
        self.confirmed: list[str] = []
        self.failed: dict[str, str] = {}
        self.is_over = False
        self._client = client

    async def keep_calling(self, name: str, key: str) -> None:
        kind = KINDS[name]
        numbers = count()
        while not self.is_over:
            async with anyio.create_task_group() as calls:
                for _ in range(kind.open_calls):
                    calls.start_soon(self._call, kind, key, f"{name}/{release()}/{key}/{next(numbers)}")
                    await anyio.sleep(GAP)
            await anyio.sleep(PAUSE)

    async def _call(self, kind: Kind, key: str, token: str) -> None:
        try:
            with CALLER.set(caller_of(token)):
                reply = await kind.call(self._client, key, token)
        except (AskError, TimeoutError) as error:
            self.failed[token] = repr(error)
        else:
            assert reply == token
            self.confirmed.append(token)


async def main(store: str) -> None:
    async with ClusterClient(system_name="shop", store=store, connect_timeout=TIMEOUT) as client:
        load = Load(client)
        async with anyio.create_task_group() as callers:
            for name, kind in KINDS.items():
                for key in kind.ids:
                    callers.start_soon(load.keep_calling, name, key)
            os.write(1, b"calling")
            await anyio.to_thread.run_sync(sys.stdin.read, abandon_on_cancel=True)
            load.is_over = True
    print(json.dumps({"confirmed": load.confirmed, "failed": load.failed}))
