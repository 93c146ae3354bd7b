"""The awaited calls of other entities in one attempt of a method, and what later attempts do with them (E2).

Each nested call has a key that is the same in every attempt. The called entity stores its reply under this key. So after a
crash, the next attempt gets the same replies, and nothing takes effect twice.

After a failure, that is not enough: time has passed, and the method may have cleaned up. So the rollback stores a
`FailureRecord`, and the next attempt reads it before its first nested call.

| The call in the failed attempt | The next attempt |
| --- | --- |
| had an effect | gets the first reply |
| was a read or a refusal, and an effect has followed | gets the first reply, because the effect depends on it |
| was a read or a refusal, and no effect has followed | asks again, in a higher `AskKey.round` |
| was named in ``ctx.forget_calls`` | makes a new call, with another key |
| had an effect during the clean-up of the failure, after an earlier effect | fails: the earlier one may be undone |
| had an effect after one that the next attempt repeats, and is not repeated | fails at its end, for the same reason |
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, cast

import msgspec

from casty_trio.actors.keyed_asks import AskKey
from casty_trio.entities.messages import Raised, Returned
from casty_trio.errors import (
    ActorFailedError,
    CircularAskError,
    KeyReusedError,
    MailboxFullError,
    OverloadedError,
    UnknownActorError,
    UnsafeRetryError,
    UsageError,
)

NOT_HANDLED: Final = (
    ActorFailedError,
    CircularAskError,
    KeyReusedError,
    MailboxFullError,
    OverloadedError,
    UnknownActorError,
)
"""The errors of a call that has changed nothing. After any other error, the call may have taken effect."""

ADVICE: Final = (
    "A new call starts from the beginning. To make retries safe, name the calls that a retry has to make again in "
    "self.ctx.forget_calls(...) before the method raises"
)


class CalledMethod(NamedTuple):
    """A method of one entity."""

    type_name: str
    entity_id: str
    method: str

    def __str__(self) -> str:
        return f"{self.type_name}/{self.entity_id}.{self.method}"


class EarlierCall(msgspec.Struct, frozen=True, array_like=True):
    """A call of a failed attempt that matters for the next one.

    Attributes:
        has_effect: whether it has, or may have, taken effect.
        round: the round whose reply the next attempt has to get; None if it asks again.
    """

    has_effect: bool
    round: int | None


class FailureRecord(msgspec.Struct):
    """The nested calls of the failed attempts of one call. A call is named by its method and its count.

    Attributes:
        attempts: the number of failed attempts.
        calls: the calls that matter for the next attempt, in the order of their starts.
        forgotten: how often each call was forgotten.
        doubt: the reason why no further attempt is safe; usually empty.
    """

    attempts: int = 0
    calls: dict[str, EarlierCall] = {}
    forgotten: dict[str, int] = {}
    doubt: str = ""


@dataclass(eq=False, slots=True)
class NestedCall:
    """One call in the current attempt.

    Attributes:
        count: the number of calls of this method so far, including this one; the idempotency key, if the call has one.
        handling: the exception that the caller was handling when it made the call.
        started: the position of its start among the starts and ends of all calls; 0 before it is sent.
        ended: the position of its end; 0 while it has no reply.
        has_effect: whether it has, or may have, taken effect.
    """

    target: CalledMethod
    count: int | str
    handling: BaseException | None
    coroutine: Any = None
    round: int = 0
    started: int = 0
    ended: int = 0
    has_effect: bool = False
    is_forgotten: bool = False

    @property
    def name(self) -> str:
        return f"{self.target}#{self.count!r}"


class NestedCalls:
    """The nested calls of one attempt.

    Parameters:
        call_id: identifies the outer call; the same in each attempt.
        keep: see `AskKey`.
        position: the position of the stored message that has caused the outer call, directly or not; 0 for none.
        outer_round: the `AskKey.round` of the outer call. If that is asked again, so are its nested reads.
        read_record: reads the encoded `FailureRecord`; None if no attempt can have failed before.

    Attributes:
        waiting: the number of calls that were created, and have not ended.
        refusal: the error that a call has raised because this attempt is not safe; None if there is none.
    """

    __slots__ = (
        "_calls",
        "_counts",
        "_outer_round",
        "_read_record",
        "_record",
        "_steps",
        "call_id",
        "keep",
        "position",
        "refusal",
        "waiting",
    )

    def __init__(
        self,
        call_id: str,
        keep: int,
        position: int = 0,
        outer_round: int = 0,
        read_record: Callable[[str], Awaitable[bytes | None]] | None = None,
    ) -> None:
        self.call_id: str = call_id
        self.keep: int = keep
        self.position: int = position
        self.waiting: int = 0
        self.refusal: UnsafeRetryError | None = None
        self._outer_round = outer_round
        self._read_record = read_record
        self._record: FailureRecord | None = None
        self._calls: list[NestedCall] = []
        self._counts: dict[CalledMethod, int] = {}
        self._steps = 0

    @property
    def has_effects(self) -> bool:
        """Whether a call has, or may have, taken effect."""
        return bool(self._calls) and any(call.has_effect for call in self._calls)

    def add(self, target: CalledMethod, idempotency_key: str | None) -> NestedCall:
        """Count a new call. Each method of each entity has its own count, so different calls may start in any order."""
        if idempotency_key is None:
            self._counts[target] = self._counts.get(target, 0) + 1
        call = NestedCall(target, idempotency_key or self._counts[target], sys.exception())
        self._calls.append(call)
        self.waiting += 1
        return call

    async def send(self, call: NestedCall, fingerprint: bytes, ask: Callable[[AskKey], Awaitable[object]]) -> object:
        """Ask with the key of a call, and note its reply.

        Raises:
            UnsafeRetryError: a failed attempt may have undone a call whose first reply this attempt would get.
        """
        try:
            key = self._key_of(call, fingerprint, await self._load_record())
            self._steps += 1
            call.started, call.round, call.has_effect = self._steps, key.round, True
            reply = await ask(key)
        except NOT_HANDLED:
            call.has_effect = False
            raise
        finally:
            self.waiting -= 1
        self._steps += 1
        call.ended, call.has_effect = self._steps, isinstance(reply, Returned | Raised) and reply.has_effect
        return reply

    async def _load_record(self) -> FailureRecord:
        if self._record is None:
            stored = None if self._read_record is None else await self._read_record(self.call_id)
            self._record = FailureRecord() if stored is None else msgspec.msgpack.decode(stored, type=FailureRecord)
        if self._record.doubt:
            self.refusal = UnsafeRetryError(f"{self._record.doubt}. {ADVICE}")
            raise self.refusal
        return self._record

    def _key_of(self, call: NestedCall, fingerprint: bytes, record: FailureRecord) -> AskKey:
        name = call.name
        earlier = record.calls.get(name)
        number = record.attempts + self._outer_round if earlier is None or earlier.round is None else earlier.round
        text = f"{call.target.method}#{call.count}#{self.call_id}" + "#" * record.forgotten.get(name, 0)
        return AskKey(text, fingerprint, self.keep, self.position, number)

    def forget(self, targets: Collection[CalledMethod]) -> None:
        """See `EntityContext.forget_calls`."""
        for call in self._calls:
            call.is_forgotten = call.is_forgotten or call.target in targets

    def check_end(self) -> None:
        """Check that the result of a method that has returned may be committed.

        Raises:
            UsageError: the method has created a call, and has not awaited it.
            UnsafeRetryError: the method has relied on an effect that a failed attempt may have undone.
        """
        if not self._calls:
            return
        unused = [call.coroutine for call in self._calls if inspect.getcoroutinestate(call.coroutine) == "CORO_CREATED"]
        for coroutine in unused:
            coroutine.close()
        if unused:
            raise UsageError(
                f"{unused[0].__qualname__}(...) was never awaited: await the call, or pass the method and its arguments "
                "to self.ctx.tell"
            )
        if self.refusal is None and self._record is not None and (doubt := self._left_out_effect(self._record)):
            self.refusal = UnsafeRetryError(f"{doubt}. {ADVICE}")
        if self.refusal is not None:
            raise self.refusal

    def _left_out_effect(self, record: FailureRecord) -> str:
        """Describe an earlier effect that this attempt has left out after it has repeated another one; usually empty."""
        made, repeated = {call.name for call in self._calls if call.started}, ""
        for name, earlier in record.calls.items():
            if earlier.has_effect and name in made:
                repeated = name
            elif earlier.has_effect and repeated:
                return (
                    f"a failed attempt of this call has called {_method_in(name)} after {_method_in(repeated)}, and this "
                    "attempt has not, so the earlier call may have been undone"
                )
        return ""

    def record_failure(self, failure: BaseException | None) -> bytes | None:
        """The encoded `FailureRecord` after a rollback; None if the attempt has sent no call.

        ``failure`` is the exception that has left the method, if there is one.
        """
        record, sent = self._record, sorted((call for call in self._calls if call.started), key=lambda call: call.started)
        if record is None or not sent:
            return None
        forgotten = record.forgotten | {
            call.name: record.forgotten.get(call.name, 0) + 1 for call in sent if call.is_forgotten
        }
        causes = _ids_of_causes(failure)
        kept = [call for call in sent if not call.is_forgotten]
        work = [call for call in kept if id(call.handling) not in causes]
        clean_up = [call for call in kept if id(call.handling) in causes and call.has_effect]
        calls = _calls_that_matter(record, sent, work)
        return msgspec.msgpack.encode(FailureRecord(record.attempts + 1, calls, forgotten, _find_doubt(work, clean_up)))


def _calls_that_matter(record: FailureRecord, sent: list[NestedCall], work: list[NestedCall]) -> dict[str, EarlierCall]:
    """The effects of all failed attempts, and the reads and refusals on which they depend."""
    made, calls = {call.name for call in sent}, dict[str, EarlierCall]()
    if any(earlier.has_effect and name not in made for name, earlier in record.calls.items()):
        forgotten = {call.name for call in sent if call.is_forgotten}  # an earlier attempt has come further than this one
        calls = {name: earlier for name, earlier in record.calls.items() if name not in forgotten}
    last_effect = max((call.started for call in work if call.has_effect), default=0)
    for call in work:
        is_followed = 0 < call.ended < last_effect
        if call.has_effect or is_followed:
            calls.setdefault(call.name, EarlierCall(call.has_effect, call.round if is_followed else None))
    return calls


def _find_doubt(work: list[NestedCall], clean_up: list[NestedCall]) -> str:
    """Describe a call of the clean-up that may have undone an earlier one; empty if there is none."""
    for late in clean_up:
        earlier = [call for call in work if call.started < late.started]
        # A call that has failed may have had nested effects, which a later call of its entity can undo.
        same_entity = [call for call in earlier if call.target[:2] == late.target[:2]]
        suspects = [call for call in same_entity if call.has_effect or not call.ended]
        suspects += [call for call in earlier if call.has_effect]
        if suspects:
            return (
                f"a failed attempt of this call has called {late.target} while it cleaned up, which may have undone its "
                f"call of {suspects[0].target}"
            )
    return ""


def _ids_of_causes(failure: BaseException | None) -> set[int]:
    """The ids of an exception, and of all exceptions that have led to it."""
    found, remaining = set[int](), [] if failure is None else [failure]
    while remaining:
        error = remaining.pop()
        if id(error) not in found:
            found.add(id(error))
            remaining += [cause for cause in (error.__cause__, error.__context__) if cause is not None]
            if isinstance(error, BaseExceptionGroup):
                remaining += cast("BaseExceptionGroup[BaseException]", error).exceptions
    return found


def _method_in(name: str) -> str:
    return name.rpartition("#")[0]
