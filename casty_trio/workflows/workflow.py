"""`Workflow`, the base class of long work that survives crashes, and `step`, which marks its methods with I/O."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Mapping
from datetime import timedelta
from functools import cached_property, wraps
from typing import TYPE_CHECKING, Any, Final, Generic, TypedDict, TypeVar, Unpack, cast, overload
from weakref import WeakKeyDictionary

import msgspec
from msgspec.structs import replace

from casty_trio.errors import UsageError
from casty_trio.model.address import check_name
from casty_trio.model.class_options import inherit_options
from casty_trio.model.restart_strategies import Backoff
from casty_trio.validation import (
    MOST_SHARDS,
    check_callable,
    check_count,
    check_flag,
    check_given,
    check_role,
    check_seconds,
    refuse,
)

if TYPE_CHECKING:
    from casty_trio.workflows.context import WorkflowContext

A = TypeVar("A")
R = TypeVar("R")
F = TypeVar("F", bound=Callable[..., Coroutine[Any, Any, Any]])

BACKOFF: Final = Backoff(1.0, 60.0)


class WorkflowOptions(msgspec.Struct, frozen=True):
    """The keywords of a workflow class; `Workflow` describes them."""

    name: str = ""
    retention: float = 7 * 24 * 60 * 60
    journal_limit: int = 10_000
    num_shards: int = 100
    role: str | None = None

    def check(self) -> None:
        """Raise a `SettingsError` for a value that is not allowed."""
        if self.name:
            check_name(self.name, "workflow type")
        check_seconds("retention", self.retention, positive=True)
        check_count("journal_limit", self.journal_limit, 1)
        check_count("num_shards", self.num_shards, 1, MOST_SHARDS)
        check_role("role", self.role)


class WorkflowKeywords(TypedDict, total=False):
    """The keywords of a workflow class, for type checkers."""

    name: str
    retention: float | timedelta
    journal_limit: int
    num_shards: int
    role: str | None


_options: Final[WeakKeyDictionary[type, WorkflowOptions]] = WeakKeyDictionary()


class Workflow(ABC, Generic[A, R]):
    """Long work as ordinary async code, which continues after crashes and deploys.

    `run` decides, and methods with `step` act. The result of each step is stored in a journal. After a crash, a move or a
    long wait, a new object replays `run`, and finished steps return their stored results. This is the *durable execution*
    of Temporal and DBOS. As there, `run` must take the same way in each replay.

    The arguments of ``Workflow[...]`` are the types of the argument and the result of `run`. The options are keywords of
    the class. A subclass inherits them, except for the name.

    Other Parameters:
        name: the name of the type in the cluster and in the store. By default, the name of the class.
        retention: seconds or a `timedelta` for which an ended workflow is kept; seven days by default.
        journal_limit: the number of entries at which a workflow pauses; 10 000 by default.
        num_shards: the number of groups in which the workflows move between nodes; 100 by default.
        role: only nodes with this role run the workflows.

    Raises:
        SettingsError: an option is unknown, or its value is not allowed.

    Examples:
        >>> class Reminder(Workflow[str, None], retention=timedelta(days=1)):
        ...     @step
        ...     async def remind(self, user: str) -> None:
        ...         print("Your cart is waiting,", user)
        ...
        ...     async def run(self, user: str) -> None:
        ...         await self.ctx.sleep(timedelta(hours=1))
        ...         await self.remind(user)
    """

    def __init_subclass__(cls, **keywords: Unpack[WorkflowKeywords]) -> None:
        super().__init_subclass__()
        given: dict[str, Any] = {**keywords}
        if "retention" in given:
            given["retention"] = as_seconds(given["retention"])
        options = inherit_options(cls, given, _options, WorkflowOptions())
        options.check()
        _options[cls] = replace(options, name=options.name or cls.__name__)

    @cached_property
    def ctx(self) -> WorkflowContext:
        """The id of the workflow, and its stored operations: calls, waits, the time and random values.

        Raises:
            UsageError: the program has created the object itself.
        """
        name = type(self).__name__  # a node sets the attribute before it calls the constructor
        raise UsageError(f"only a node can run a {name}: serve the class, and start it through system.workflow({name}, id)")

    @abstractmethod
    async def run(self, argument: A, /) -> R:
        """The work. Its annotations define how the argument and the result are stored.

        An `ApplicationError` ends the workflow as failed. Any other exception is a bug, and pauses it.
        """


class StepMethod(msgspec.Struct, frozen=True, eq=False):
    """A method with `step`, which describes the attributes."""

    function: Callable[..., Coroutine[Any, Any, Any]]
    name: str
    attempts: float
    timeout: float
    backoff: Backoff
    shield: bool


@overload
def step(method: F, /) -> F: ...
@overload
def step(
    *,
    attempts: float = 5,
    timeout: float | timedelta = 300.0,
    backoff: Backoff = BACKOFF,
    shield: bool = False,
    name: str | None = None,
) -> Callable[[F], F]: ...
def step(
    method: F | None = None,
    /,
    *,
    attempts: float = 5,
    timeout: float | timedelta = 300.0,
    backoff: Backoff = BACKOFF,
    shield: bool = False,
    name: str | None = None,
) -> F | Callable[[F], F]:
    """Mark an async method of a `Workflow` as a step: it may do I/O, and its result is stored.

    A finished step never runs again. An interrupted one does, with the same ``self.ctx.call_id``. An `ApplicationError` is
    stored like a result. Other failures are retried, and after the last attempt ``run`` gets `StepFailedError`. On an
    object that a test has created itself, a step is an ordinary method.

    Parameters:
        method: the method, if the decorator has no parentheses. Its parameters and its result need annotations.
        attempts: the number of failures after which it gives up; ``math.inf`` for never. A crash is no failure.
        timeout: seconds or a `timedelta` after which an attempt is cancelled, and has failed.
        backoff: the delays between attempts. They are stored, so they may be long.
        shield: whether ``cancel()`` lets the step finish once it has begun. Then the next operation of ``run`` raises
            `WorkflowCancelled`. It costs one more commit.
        name: the name in the journal. By default, the name of the method.

    Raises:
        SettingsError: a value is not allowed.

    Examples:
        >>> class Checkout(Workflow[Order, Receipt]):
        ...     @step(attempts=5, timeout=30)
        ...     async def charge(self, order: Order) -> Receipt:
        ...         return await self.payments.charge(order, key=self.ctx.call_id)
    """
    seconds = as_seconds(timeout)
    check_count("attempts", attempts, 1, math.inf)
    check_seconds("timeout", seconds, positive=True)
    check_given("backoff", backoff, Backoff)
    check_flag("shield", shield)
    if name is not None and not (isinstance(name, str) and name.isidentifier()):
        refuse("the name of a step", name, "a name that a method could have")

    def decorate(function: F) -> F:
        check_callable("the method of @step", function)
        definition = StepMethod(function, name or function.__name__, attempts, seconds, backoff, shield)

        @wraps(function)
        def call(self: object, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
            ctx: WorkflowContext | None = vars(self).get("ctx")
            if ctx is None:
                return function(self, *args, **kwargs)
            return ctx._call_step(definition, args, kwargs)  # pyright: ignore[reportPrivateUsage] # no part of the API

        vars(call)["_casty_step"] = definition
        return cast("F", call)

    return decorate if method is None else decorate(method)


def step_of(member: object) -> StepMethod | None:
    """The step behind a member of a class; None if it is no step."""
    attributes: Mapping[str, StepMethod] = getattr(member, "__dict__", {})
    return attributes.get("_casty_step")


def as_seconds(time: float | timedelta) -> float:
    return time.total_seconds() if isinstance(time, timedelta) else time


def is_workflow(cls: object) -> bool:
    return isinstance(cls, type) and cls in _options


def options_of(cls: Any) -> WorkflowOptions:
    """The options of a workflow class.

    Raises:
        SettingsError: it is no subclass of `Workflow`.
    """
    if not is_workflow(cls):
        refuse("the type of a workflow", cls, "a subclass of Workflow")
    return _options[cls]
