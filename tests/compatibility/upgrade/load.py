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
from tests.compatibility.upgrade.shop import TILL, Account, Basket, Manager, Room, Till, deliver, release

TIMEOUT = 30.0
PAUSE = 0.25
"""Seconds between two bursts of calls to one recipient."""


@dataclass(frozen=True)
class Kind:
    """One kind of call.

    Attributes:
        call: makes a call with the id of a recipient and a token, and returns the release that has handled it.
        recipients: the number of ids. Both clients call the same ones.
        open_calls: the number of calls to one recipient that a client makes without waiting for their replies.
        may_repeat: whether a call may be handled twice.
        read: returns the tokens that a recipient has stored. Without it, the tokens are in `shop.LEDGER`.
    """

    call: Callable[[ClusterClient, str, str], Awaitable[str]]
    recipients: int = 1
    open_calls: int = 3
    may_repeat: bool = False
    read: Callable[[ClusterClient, str], Awaitable[list[str]]] | None = None

    @property
    def ids(self) -> list[str]:
        return [f"id-{number}" for number in range(self.recipients)]


async def run_job(client: ClusterClient, _: str, token: str) -> str:
    started = await client.job(deliver).start(token)
    with anyio.fail_after(TIMEOUT):
        return await started.result()


KINDS = {
    "entity": Kind(
        lambda client, key, token: client.entity(Account, key, call_timeout=TIMEOUT).add(token),
        recipients=4,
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
    "service": Kind(lambda client, _, token: client.proxy(Till, TILL, call_timeout=TIMEOUT).add(token)),
    "service-idempotent": Kind(
        lambda client, _, token: client.proxy(Till, TILL, call_timeout=TIMEOUT).put(token), may_repeat=True
    ),
    "job": Kind(run_job, open_calls=2),
}


class Load:
    """The calls of one client. A token has the form kind/client/id/number.

    Attributes:
        confirmed: the release that has replied, by token.
        failed: the error, by token.
    """

    def __init__(self, client: ClusterClient) -> None:
        self.confirmed: dict[str, str] = {}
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
            await anyio.sleep(PAUSE)

    async def _call(self, kind: Kind, key: str, token: str) -> None:
        try:
            self.confirmed[token] = await kind.call(self._client, key, token)
        except (AskError, TimeoutError) as error:
            self.failed[token] = repr(error)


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
