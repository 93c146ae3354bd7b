"""Reads ``run`` and the steps of a workflow class, and encodes their arguments and results for one system."""

from __future__ import annotations

import inspect
import operator
from collections.abc import Awaitable, Callable
from typing import Any

from casty_trio.entities.application_errors import ErrorCodec
from casty_trio.entities.entity_type import Method
from casty_trio.entities.messages import Raised
from casty_trio.errors import ApplicationError, EncodeError, InvalidCallError, UsageError
from casty_trio.serialization.annotation_codec import AnnotationCodec
from casty_trio.serialization.state_codec import StateCodec
from casty_trio.workflows.records import MOST_BYTES
from casty_trio.workflows.workflow import StepMethod, Workflow, WorkflowOptions, options_of, step_of


class WorkflowType:
    """A workflow class, as one node or client uses it.

    Attributes:
        cls: the class.
        options: its keywords.
        run: encodes the result of ``run``.
        argument: encodes the argument of ``run``.
        steps: encodes the arguments and the result of each step.
        run_step: calls the method of a step. ``check_workflow`` replaces it, to crash before and after the method.

    Raises:
        UsageError: the class cannot be served; the text says why.
    """

    def __init__(self, cls: type[Workflow[Any, Any]], codec: StateCodec) -> None:
        self.cls: type[Workflow[Any, Any]] = cls
        self.options: WorkflowOptions = options_of(cls)
        self.run: Method = _run_method(cls, codec)
        self.argument: AnnotationCodec = next(iter(self.run.parameters.values()))
        self.steps: dict[StepMethod, Method] = {}
        self.run_step: Callable[[Callable[[], Awaitable[object]]], Awaitable[object]] = operator.call
        owners: dict[str, str] = {}
        for attribute, member in (item for base in cls.__mro__ for item in vars(base).items()):
            if (step := step_of(member)) is None:
                continue
            if owners.setdefault(step.name, attribute) != attribute:
                raise UsageError(f"{cls.__name__} has two steps with the name {step.name!r}: give one another name=")
            _check_async(cls, attribute, step.function)
            self.steps[step] = Method(cls, attribute, step.function, codec)

    def encode_argument(self, argument: object) -> bytes:
        """Encode the argument of a start.

        Raises:
            InvalidCallError: it does not fit the annotation of ``run``, or is too large.
        """
        try:
            return check_size(self.argument.encode(argument, check=True))
        except EncodeError as error:
            raise InvalidCallError(f"{self.run} has got a wrong argument: {error}") from error


def encode_result(method: Method, result: object) -> bytes:
    """Encode the result of ``run`` or of a step.

    Raises:
        EncodeError: it does not fit the annotation, or is too large.
    """
    try:
        return check_size(method.result.encode(result, check=True))
    except EncodeError as error:
        raise EncodeError(
            f"the result of {method.title} cannot be stored, so correct it or its annotation: {error}"
        ) from error


def encode_error(errors: ErrorCodec, error: ApplicationError) -> Raised:
    """Encode the error of ``run`` or of a step.

    Raises:
        EncodeError: one of its attributes cannot be sent, or it is too large.
    """
    try:
        raised = errors.encode(error)
        check_size(b"".join([raised.text.encode(), raised.args, *raised.fields.values()]))
    except (EncodeError, UnicodeError) as problem:
        raise EncodeError(f"its {type(error).__name__} cannot be stored: {problem}") from problem
    return raised


def check_size(encoded: bytes) -> bytes:
    """Return a value for the journal, or raise an `EncodeError` if it is too large."""
    if len(encoded) > MOST_BYTES:
        raise EncodeError(
            f"it has {len(encoded)} bytes, and the limit is {MOST_BYTES}: store it elsewhere, and pass its key"
        )
    return encoded


def _run_method(cls: type[Workflow[Any, Any]], codec: StateCodec) -> Method:
    name, run = cls.__name__, inspect.getattr_static(cls, "run")
    if inspect.getattr_static(cls, "ctx") is not vars(Workflow)["ctx"]:
        raise UsageError(f"{name}.ctx hides self.ctx of every workflow: choose another name")
    if inspect.isabstract(cls):
        missing = min(cls.__abstractmethods__)
        raise UsageError(
            f"{name} lacks the method {missing}: a workflow needs 'async def run(self, argument)' and its steps"
        )
    if step_of(run) is not None:
        raise UsageError(f"{name}.run is replayed, so it cannot be a step: move its I/O into another method with @step")
    _check_async(cls, "run", run)
    method = Method(cls, "run", run, codec)
    if len(method.parameters) != 1:
        raise UsageError(
            f"{name}.run takes exactly one argument: put several values into a dataclass, or write '_: None' for none"
        )
    return method


def _check_async(cls: type, name: str, function: Any) -> None:
    if not inspect.iscoroutinefunction(function) and not inspect.iscoroutinefunction(inspect.unwrap(function)):
        raise UsageError(
            f"{cls.__name__}.{name} has to be an 'async def' that returns its result; a step can run code that blocks with "
            "anyio.to_thread.run_sync"
        )
