"""Generated workflows: a syntax tree, its interpreter, and strategies for programs and for deploys that change them."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import count
from typing import Final, Literal, NamedTuple, Protocol, TypeAlias

import anyio
from hypothesis import strategies as st

from casty_trio import ApplicationError
from casty_trio._base.failures import leaf_errors
from casty_trio._workflows.records import OperationKind
from casty_trio.errors import StepFailedError
from casty_trio.workflows import Saga

Kind: TypeAlias = Literal[
    "step", "poll", "report", "locked", "ask", "receive", "timed receive", "child", "sleep", "note", "checkpoint", "fail",
    "anyio group", "asyncio group", "gather", "ctx gather", "anyio race", "asyncio race", "anyio timeout", "asyncio timeout",
    "shield", "task", "finally", "compensate", "recover", "fallback", "saga", "on failure", "always", "bug",
    "base bug", "exit", "mixed errors", "timed out", "step failed", "ignore", "convert", "retry",
]  # fmt: skip

STEPS: Final[tuple[Kind, ...]] = ("step", "step", "step", "poll", "report", "locked")
OTHER_LEAVES: Final[tuple[Kind, ...]] = ("ask", "receive", "timed receive", "child", "note", "checkpoint", "fail")
BRANCHING: Final[tuple[Kind, ...]] = ("anyio group", "asyncio group", "gather", "ctx gather", "anyio race", "asyncio race")
TIMEOUTS: Final[tuple[Kind, ...]] = ("anyio timeout", "asyncio timeout")
WRAPPERS: Final[tuple[Kind, ...]] = (*TIMEOUTS, *TIMEOUTS, "shield", "task", "fallback", "saga")
HANDLERS: Final[tuple[Kind, ...]] = ("finally", "compensate", "recover")
CATCH_ALLS: Final[tuple[Kind, ...]] = ("retry", "ignore", "convert")
DECLARATIONS: Final[tuple[Kind, ...]] = ("on failure", "on failure", "always")

What: TypeAlias = Literal["started", "got", "expired", "ended", "left the body", "declared", "compensating", "compensated"]


class RefusedError(ApplicationError):
    pass


class BugError(Exception):
    """Only `CATCH_ALLS` recover from it."""


class BaseBug(BaseException):
    pass


RAISED: Final[dict[Kind, Callable[[int], BaseException]]] = {
    "fail": RefusedError,
    "bug": BugError,
    "base bug": BaseBug,
    "exit": SystemExit,
    "mixed errors": lambda label: ExceptionGroup("mixed", [RefusedError(label), ValueError(label)]),
    "timed out": TimeoutError,
    "step failed": lambda label: StepFailedError(str(label), 1, "no route"),
}


@dataclass(frozen=True)
class Statement:
    """A node of the tree. `Interpreter.statement` gives each kind its meaning.

    Attributes:
        blocks: the branches of a group or a race; else the body, and then the handler or the compensation.
        seconds: the length of a sleep or a timeout.
        label: unique in its program. A deploy keeps the labels of the statements that it does not change.
    """

    kind: Kind
    blocks: tuple[Block, ...] = ()
    seconds: int = 0
    label: int = 0

    def __repr__(self) -> str:
        parts = [self.kind, self.label, *([self.seconds] if self.seconds else []), *map(list, self.blocks)]
        return f"<{' '.join(map(str, parts))}>"


Block: TypeAlias = tuple[Statement, ...]


class Event(NamedTuple):
    """Something that a statement has seen, at a time of the workflow's clock."""

    label: int
    what: What
    at: float
    value: str = ""


class Operations(Protocol):
    async def perform(self, kind: OperationKind, name: str, argument: str, timeout: float) -> str | None:
        """Returns None after the timeout, which only a ``receive`` has."""

    async def gather(self, *awaitables: Awaitable[None]) -> object: ...

    def saga(self) -> Saga: ...


class Interpreter:
    """One pass through a program."""

    def __init__(self, operations: Operations) -> None:
        self.events: list[Event] = []
        self._operations = operations
        self.failed_sagas: set[Saga] = set()
        self.pending: list[tuple[Saga, Statement]] = []  # the declared compensations that have not started
        self._shared: list[str] = []
        self._sagas: dict[int, Saga] = {}  # by the labels of their declarations

    async def run(self, program: Block) -> str:
        self._lock = anyio.Lock()
        await self.block(program)
        return " ".join(self._shared)

    async def block(self, block: Block) -> None:
        for each in block:
            self._record(each, "started")
            with self._recording(each, "ended"):
                await self.statement(each)

    async def statement(self, node: Statement) -> None:
        if node.kind in BRANCHING:
            await self._branch(node)
        elif node.kind in WRAPPERS:
            await self._wrap(node, *node.blocks)
        elif node.kind in HANDLERS:
            await self._handle(node, *node.blocks)
        elif node.kind in CATCH_ALLS:
            await self._catch_all(node)
        elif node.kind in DECLARATIONS:
            await self._declare(node, *node.blocks)
        else:
            await self._leaf(node)

    async def _leaf(self, node: Statement) -> None:
        match node.kind:
            case "step" | "child":
                await self._operation(node, node.kind, node.kind, str(node.label))
            case "poll":  # all polls are equal
                await self._operation(node, "step", "poll")
            case "report":  # its argument depends on the order of everything before it
                await self._operation(node, "step", f"report {node.label}", " ".join(self._shared))
            case "locked":
                async with self._lock:
                    await self._operation(node, "step", "step", str(node.label))
            case "ask":
                await self._operation(node, "step", "ask", str(node.label))
                await self._operation(node, "receive", "receive reply")
            case "receive" | "timed receive":
                await self._operation(node, "receive", "receive")
            case "sleep":
                await anyio.sleep(node.seconds)
                self._record(node, "expired")
            case "note":
                self._shared.append(f"note{node.label}")
            case "checkpoint":
                await anyio.lowlevel.checkpoint()
            case _:
                raise RAISED[node.kind](node.label)

    async def _branch(self, node: Statement) -> None:
        if node.kind == "asyncio group":
            async with asyncio.TaskGroup() as tasks:
                for block in node.blocks:
                    tasks.create_task(self.block(block))
        elif node.kind == "gather":  # after a failure, the other branches continue
            await asyncio.gather(*map(self.block, node.blocks))
        elif node.kind == "ctx gather":
            await self._operations.gather(*map(self.block, node.blocks))
        elif node.kind == "asyncio race":
            racers = [asyncio.create_task(self.block(block)) for block in node.blocks]
            try:
                done, _ = await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
                self._shared.append(f"winner{racers.index(done.pop())}")
            finally:
                for racer in racers:
                    racer.cancel()
                await asyncio.gather(*racers, return_exceptions=True)
        else:

            async def branch(block: Block) -> None:
                await self.block(block)
                if node.kind == "anyio race":
                    group.cancel_scope.cancel()

            async with anyio.create_task_group() as group:
                for block in node.blocks:
                    group.start_soon(branch, block)

    async def _wrap(self, node: Statement, body: Block) -> None:
        if node.kind == "anyio timeout":
            with anyio.move_on_after(node.seconds) as scope:
                await self.block(body)
            if scope.cancelled_caught:
                self._record(node, "expired")
        elif node.kind == "asyncio timeout":
            try:
                async with asyncio.timeout(node.seconds):
                    await self.block(body)
            except TimeoutError:
                self._record(node, "expired")
        elif node.kind == "shield":
            with anyio.CancelScope(shield=True):
                await self.block(body)
        elif node.kind == "fallback":
            try:
                raise KeyError(node.label)
            except KeyError:
                await self.block(body)
        elif node.kind == "saga":
            async with self._operations.saga() as saga:
                self._sagas |= {each.label: saga for each in declarations(body)}
                try:
                    with self._recording(node, "left the body"):
                        await self.block(body)
                except BaseException:
                    self.failed_sagas.add(saga)
                    raise
        else:
            await asyncio.create_task(self.block(body))

    async def _handle(self, node: Statement, body: Block, handler: Block) -> None:
        if node.kind == "finally":
            try:
                with self._recording(node, "left the body"):
                    await self.block(body)
            finally:
                await self.block(handler)
        elif node.kind == "compensate":
            try:
                with self._recording(node, "left the body"):
                    await self.block(body)
            except BaseException:
                await self.block(handler)
                raise
        else:
            try:
                await self.block(body)
            except* RefusedError:
                await self.block(handler)

    async def _catch_all(self, node: Statement) -> None:
        for _ in range(2 if node.kind == "retry" else 1):
            try:
                await self.block(node.blocks[0])
            except BaseException as error:
                if node.kind == "convert":
                    raise RefusedError(node.label) from error
            else:
                return

    async def _declare(self, node: Statement, body: Block, compensation: Block) -> None:
        await self.block(body)
        saga = self._sagas[node.label]
        self._record(node, "declared")
        self.pending.append((saga, node))
        (saga.always if node.kind == "always" else saga.on_failure)(self._compensate, saga, node, compensation)

    async def _compensate(self, saga: Saga, node: Statement, compensation: Block) -> None:
        self.pending.remove((saga, node))
        self._record(node, "compensating")
        with self._recording(node, "compensated"):
            await self._operation(node, "step", "undo", str(node.label))
            await self.block(compensation)

    async def _operation(self, node: Statement, kind: OperationKind, name: str, argument: str = "") -> None:
        value = await self._operations.perform(kind, name, argument, node.seconds or math.inf)
        self._shared.append(str(value))
        self._record(node, "expired" if value is None else "got", value or "")

    @contextmanager
    def _recording(self, node: Statement, what: What) -> Generator[None]:
        """Record the end of the block, with the classes of its errors."""
        try:
            yield
        except BaseException as error:
            self._record(node, what, " ".join(sorted({type(each).__name__ for each in leaf_errors(error)})))
            raise
        self._record(node, what)

    def _record(self, node: Statement, what: What, value: str = "") -> None:
        self.events.append(Event(node.label, what, asyncio.get_running_loop().time(), value))


def node(kind: Kind, *blocks: Sequence[Statement], seconds: int = 0) -> Statement:
    return Statement(kind, tuple(map(tuple, blocks)), seconds)


def sleep(seconds: int, label: int = 0) -> Statement:
    return Statement("sleep", seconds=seconds, label=label)


def statements(block: Block) -> Iterator[Statement]:
    for each in block:
        yield each
        for inner in each.blocks:
            yield from statements(inner)


def declarations(body: Block) -> Iterator[Statement]:
    """The statements that declare a compensation in the saga with this body."""
    for each in body:
        if each.kind in DECLARATIONS:
            yield each
        for inner in () if each.kind == "saga" else each.blocks:
            yield from declarations(inner)


def labelled(block: Block, labels: Iterator[int]) -> Block:
    """Give the statements new labels."""
    return tuple(
        replace(each, label=next(labels), blocks=tuple(labelled(inner, labels) for inner in each.blocks)) for each in block
    )


# --- Strategies ---------------------------------------------------------------------------------------------------------

seconds: Final = st.sampled_from([10, 3, 5, 30])
steps: Final = st.sampled_from(STEPS).map(Statement)
sleeps: Final = st.builds(Statement, st.just("sleep"), seconds=seconds)


@st.composite
def _blocks(draw: st.DrawFn, depth: int, min_size: int = 1) -> Block:
    families = [STEPS, ("sleep",), OTHER_LEAVES, *([BRANCHING, WRAPPERS, HANDLERS] if depth else [])]
    block: list[Statement] = []
    for _ in range(draw(st.integers(min_size, min_size + 1))):
        kind: Kind = draw(st.sampled_from(draw(st.sampled_from(families))))
        width = draw(st.integers(2, 3)) if kind in BRANCHING else 2 if kind in HANDLERS else kind in WRAPPERS
        blocks = tuple(draw(_blocks(depth - 1)) for _ in range(width))
        block.append(Statement(kind, blocks, draw(seconds) if kind in ("sleep", "timed receive", *TIMEOUTS) else 0))
    return tuple(block)


@st.composite
def programs(draw: st.DrawFn) -> Block:
    depth = draw(st.sampled_from([0, 1, 1, 2, 2, 3]))
    return labelled(draw(_blocks(depth, draw(st.integers(1, 4 - depth)))), count(1))


@st.composite
def _saga_bodies(draw: st.DrawFn, depth: int, leaves: tuple[Kind, ...]) -> Block:
    families = [DECLARATIONS, DECLARATIONS, leaves]
    families += [("saga",), BRANCHING, BRANCHING, WRAPPERS, WRAPPERS, HANDLERS] if depth else []
    block: list[Statement] = []
    for _ in range(draw(st.integers(1, 2))):
        kind: Kind = draw(st.sampled_from(draw(st.sampled_from(families))))
        blocks: tuple[Block, ...]
        if kind in DECLARATIONS:
            action: Block = draw(st.sampled_from([(), (Statement("step"),), (Statement("child"),)]))
            is_nested = depth > 0 and draw(st.booleans())
            blocks = (action, (Statement("saga", (draw(_saga_bodies(depth - 1, leaves)),)),) if is_nested else ())
        else:
            width = 2 if kind in (*BRANCHING, *HANDLERS) else kind in WRAPPERS
            blocks = tuple(draw(_saga_bodies(depth - 1, leaves)) for _ in range(width))
        block.append(Statement(kind, blocks, draw(seconds) if kind in ("sleep", *TIMEOUTS) else 0))
    return tuple(block)


@st.composite
def sagas(draw: st.DrawFn, *errors: Kind) -> Block:
    """A saga with many compensations. Its branches and its compensations contain further sagas, and may raise ``errors``."""
    body = draw(_saga_bodies(draw(st.integers(1, 2)), ("step", "child", "sleep", "receive", *errors)))
    last = Statement(draw(st.sampled_from(("step", *errors))))
    return labelled((Statement("saga", ((*body, last),)),), count(1))


@st.composite
def handled_sagas(draw: st.DrawFn) -> Block:
    """A saga that may raise any class of exception, inside handlers, timeouts and retry loops."""
    block = draw(sagas(*draw(st.lists(st.sampled_from(list(RAISED)), min_size=1, max_size=2))))
    kinds: list[Kind] = draw(st.lists(st.sampled_from((*HANDLERS, *TIMEOUTS, *CATCH_ALLS, "task")), max_size=2))
    for kind in (*kinds, draw(st.sampled_from(CATCH_ALLS))):
        handlers = [[node("step")]] if kind in HANDLERS else []
        block = (node(kind, block, *handlers, seconds=draw(seconds) if kind in TIMEOUTS else 0),)
    return labelled(block, count(1))


@st.composite
def nests(draw: st.DrawFn) -> Block:
    """Two steps with compensations inside several blocks, so that each cancellation has to pass through all of them."""
    booking = node("on failure", [node("step")], [])
    block = [booking, booking]
    for kind in draw(st.lists(st.sampled_from((*BRANCHING, *WRAPPERS, *HANDLERS)), min_size=2, max_size=4)):
        other = [draw(st.sampled_from([booking, sleep(5), node("child"), node("fail")]))]
        blocks = [block] if kind in WRAPPERS else draw(st.permutations([block, other]))
        block = [node(kind, *blocks, seconds=draw(seconds) if kind in TIMEOUTS else 0)]
        block += [booking] if draw(st.booleans()) else []
    return labelled((node("saga", [node("always", [], []), *block]),), count(1))


def _edits(block: Block, new: Statement, labels: Iterator[int]) -> Iterator[Block]:
    """All blocks that differ from this one by one edit. ``new`` is the step or the sleep that an edit may add."""
    yield (*block, new)
    for place, each in enumerate(block):
        before, after = block[:place], block[place + 1 :]
        yield (*before, new, each, *after)
        if each.kind == "sleep" or each.kind in STEPS:
            yield (*before, *after)
            yield (*before, new, *after)
        if each.seconds and new.seconds:
            yield (*before, replace(each, seconds=new.seconds, label=next(labels)), *after)
        if after and not (each.blocks or after[0].blocks):
            # A sleep that has another place is another wait.
            first, second = (replace(s, label=next(labels)) if s.seconds else s for s in (each, after[0]))
            yield (*before, second, first, *after[1:])
            yield (*before, Statement("anyio group", ((first,), (second,)), label=next(labels)), *after[1:])
        for index, inner in enumerate(each.blocks):
            for edited in _edits(inner, new, labels):
                yield (*before, replace(each, blocks=(*each.blocks[:index], edited, *each.blocks[index + 1 :])), *after)


@st.composite
def releases(draw: st.DrawFn) -> list[Block]:
    """A program, and one or two later versions. Each adds, removes, reorders or changes some steps and waits."""
    versions, labels = [draw(programs())], count(1000)
    for edits in draw(st.lists(st.sampled_from([1, 1, 2, 3]), min_size=1, max_size=2)):
        program = versions[-1]
        for _ in range(edits):
            candidates = list(_edits(program, replace(draw(sleeps | steps), label=next(labels)), labels))
            program = candidates[draw(st.integers(0, len(candidates) - 1))]
        versions.append(program)
    return versions
