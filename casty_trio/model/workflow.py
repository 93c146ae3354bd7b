"""The view of a workflow from outside: its handle and its status. `casty_trio.workflows` implements them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Generic, Literal, Protocol, TypeAlias, TypeVar, overload

A = TypeVar("A")
R = TypeVar("R")
A_contra = TypeVar("A_contra", contravariant=True)
R_co = TypeVar("R_co", covariant=True)

WorkflowStatus: TypeAlias = Literal["running", "paused", "completed", "failed", "cancelled"]


class WorkflowShape(Protocol[A_contra, R_co]):
    """The members of `Workflow`, for type checkers. The class itself belongs to a higher layer."""

    @property
    def ctx(self) -> Any: ...
    async def run(self, argument: A_contra, /) -> R_co: ...


@dataclass(frozen=True)
class WorkflowInfo:
    """The stored status of one workflow.

    Attributes:
        status: ``"running"``, ``"paused"``, ``"completed"``, ``"failed"`` or ``"cancelled"``.
        started: the time of its start.
        ended: the time of its end; None while it is running or paused.
        reason: why it is paused or has failed; otherwise empty.
        waits_for: its open sleeps, receives and calls, such as ``"receive Approval"``. Running steps are not stored.
    """

    status: WorkflowStatus
    started: datetime
    ended: datetime | None = None
    reason: str = ""
    waits_for: tuple[str, ...] = ()


class WorkflowHandle(ABC, Generic[A, R]):
    """Stands for one workflow on any node; the result of ``system.workflow(Checkout, id)``.

    All methods but `start` raise `UnknownWorkflowError` if the workflow was never started, or is no longer kept. Outside of
    a workflow's ``run``, they raise an `AskError` if there is no answer. An entity can also pass `start`, `send`, `cancel`
    and `resume` to ``ctx.tell``.
    """

    __slots__ = ()

    @property
    @abstractmethod
    def id(self) -> str:
        """The id of the workflow."""

    @overload
    async def start(self: WorkflowHandle[None, Any], /) -> bool: ...
    @overload
    async def start(self, argument: A, /) -> bool: ...
    @abstractmethod
    async def start(self, argument: Any = None, /) -> bool:
        """Store the argument for ``run``. From then on, the workflow continues until it ends.

        Returns:
            False if a workflow with this id exists. Then nothing changes.

        Raises:
            InvalidCallError: the argument does not fit the annotation of ``run``.

        Examples:
            >>> await system.workflow(Checkout, "order-17").start(order)
            True
        """

    @abstractmethod
    async def send(self, message: object, /) -> None:
        """Store a message, which is kept until ``ctx.receive`` asks for its class.

        Raises:
            WorkflowEndedError: the workflow has ended.
            WorkflowInboxFullError: 1 000 messages or 2 MiB wait already.
            EncodeError: the message cannot be stored.
        """

    @abstractmethod
    async def result(self) -> R:
        """Wait for the end, and return the result of ``run``. This has no time limit, and survives crashes and moves.

        Raises:
            ApplicationError: the error of ``run``, which may be a `StepFailedError`.
            WorkflowCancelled: the workflow was cancelled.
            WorkflowPausedError: the workflow is paused. Another workflow's ``run`` continues to wait instead.

        Examples:
            >>> with anyio.fail_after(30):
            ...     receipt = await checkout.result()
        """

    @abstractmethod
    async def info(self) -> WorkflowInfo:
        """Read the status and its details from the store."""

    async def status(self) -> WorkflowStatus:
        """Return ``"running"``, ``"paused"``, ``"completed"``, ``"failed"`` or ``"cancelled"``."""
        return (await self.info()).status

    @abstractmethod
    async def cancel(self, *, force: bool = False) -> None:
        """Let ``run`` get `WorkflowCancelled` once, where it waits. This returns when the request is stored.

        It also resumes a paused workflow, and does nothing after the end.

        Parameters:
            force: end the workflow at once instead, without any further step.
        """

    @abstractmethod
    async def resume(self) -> None:
        """Let a paused workflow replay ``run``, and send its calls again that were set aside. Otherwise, do nothing."""
