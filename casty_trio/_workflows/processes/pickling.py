"""Copies calls, results and exceptions between a node and its children. They run the same code, and trust each other."""

import pickle  # noqa: TID251 - its data never comes from the network or the store
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from io import BytesIO
from operator import attrgetter
from types import FunctionType, TracebackType
from typing import Any, Final, cast

from casty_trio._base.error_text import describe_error
from casty_trio._base.interfaces.workflow_handle import is_workflow
from casty_trio._base.validation import import_extra
from casty_trio._durable.entities.application_errors import fields_of
from casty_trio._workflows.loop.workflow_loop import LoopMistake
from casty_trio._workflows.processes.stand_ins import WorkflowStandIn
from casty_trio.errors import ApplicationError, NonRetryableError, RetryAfter

LINKS: Final = ("__traceback__", "__cause__", "__context__", "__suppress_context__", "__notes__")
"""The attributes of an exception that `pickle` may drop. Setting the cause changes ``__suppress_context__``."""

MAX_DEPTH: Final = 20
"""The number of decorators below which a function is searched."""

load: Final[Callable[[bytes], Any]] = pickle.loads


def dump(value: object, what: str) -> bytes:
    """Pickle a value, or raise a `LoopMistake` that calls it ``what``. Any exception can be pickled, with its traceback."""
    file = BytesIO()
    try:
        _Pickler(file).dump(value)
    except Exception as error:
        raise LoopMistake(
            f"process=True cannot pickle {what} ({describe_error(error)}): use plain data, and functions and classes from "
            "the top level of a module"
        ) from error
    return file.getvalue()


class _Pickler(pickle.Pickler):
    def reducer_override(self, obj: object) -> Any:
        if isinstance(obj, FunctionType):
            return vars(obj).get("_casty_reduce") or _reduce_decorated(obj)
        if is_workflow(type(obj)):
            return WorkflowStandIn, (type(obj), frozenset(vars(obj)))
        if isinstance(obj, TracebackType):
            [support] = import_extra("process", "tblib.pickling_support")
            return support.pickle_traceback(obj)
        if isinstance(obj, BaseException):
            links = {name: getattr(obj, name) for name in LINKS if hasattr(obj, name)}
            return _copier_of(obj), (), links, None, None, _set_attributes
        return NotImplemented


def _reduce_decorated(function: FunctionType) -> Any:
    """Name a function by its path through its decorators, because its own name leads only to the outermost one."""
    path = function.__qualname__
    with suppress(AttributeError, ImportError):  # `pickle` reports it
        while (found := _find_function(function.__module__, path)) is not function and path.count(".") < MAX_DEPTH:
            path += ".__wrapped__"
        if found is function and path != function.__qualname__:
            return _find_function, (function.__module__, path)
    return NotImplemented


def _find_function(module: str, path: str) -> object:
    return attrgetter(path)(import_module(module))


def _copier_of(error: BaseException) -> Callable[[], BaseException]:
    """Return a function that can be pickled, and that creates the best possible copy of an exception."""
    cls = type(error)
    text = describe_error(error)
    if isinstance(error, BaseExceptionGroup):
        group = cast("BaseExceptionGroup[BaseException]", error)
        return partial(BaseExceptionGroup[BaseException], group.message, group.exceptions)

    # `pickle` calls the constructor with `args`, which is wrong for most classes that have their own.
    attributes = {**fields_of(cast("Exception", error)), "args": error.args}
    without_constructor = partial(_new_error, cls, attributes)
    with suppress(Exception):
        if describe_error(load(pickle.dumps(without_constructor))()) == text:
            return without_constructor

    with suppress(Exception):  # classes in C, such as `OSError`, need their constructor
        if describe_error(load(pickled := pickle.dumps(error))) == text:
            return partial(load, pickled)

    if isinstance(error, ApplicationError | RetryAfter):
        return partial(LoopMistake, f"process=True cannot pickle {text}: give it only plain data, and a top-level class")
    base = NonRetryableError if isinstance(error, NonRetryableError) else Exception
    _, _, message = text.partition(": ")
    return partial(_imitate_error, cls.__module__, cls.__name__, base, message)


def _new_error(cls: type[BaseException], attributes: dict[str, object]) -> BaseException:
    error = cls.__new__(cls)
    _set_attributes(error, attributes)
    return error


def _imitate_error(module: str, name: str, base: type[Exception], message: str) -> BaseException:
    return cast("BaseException", type(name, (base,), {"__module__": module})(message))


def _set_attributes(error: BaseException, attributes: dict[str, object]) -> None:
    for name, value in attributes.items():
        BaseException.__setattr__(error, name, value)  # the class may be frozen
