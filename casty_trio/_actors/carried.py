"""`Carried`, a context variable that travels with calls. `_actors.tracing.envelope` puts the values into messages."""

import logging
from contextvars import Token
from functools import cached_property
from typing import Any, Final, final, overload

import msgspec

from casty_trio._base.carried_values import check_carried, current_values, enter_values
from casty_trio._base.held_calls import in_workflow
from casty_trio._base.validation import refuse
from casty_trio._wire.serialization.json_values import json_decoder, to_json
from casty_trio.errors import EncodeError, MissingValueError, UsageError

_REQUIRED: Final[Any] = object()


@final
class Carried[T]:
    """A context variable that travels with each call, tell, stream and job that its task starts.

    The receiver has the values of its sender, and passes them on. Nothing else has them: not the next message, nor the
    start of an actor, a timer, a task of ``ctx.start_soon``, a subscriber of a topic, or the ``run`` of a workflow. Values
    never travel back (L44). Stored tells and jobs store them, so carry an identity, and no password.

    Parameters:
        name: identifies the value in all processes, and is its attribute in log records.
        cls: the type of the value. Except for a `str`, it travels as JSON.

    Examples:
        >>> TENANT = Carried("tenant", str)
        >>> with TENANT.set("acme"):
        ...     TENANT.get()
        'acme'
    """

    def __init__(self, name: str, cls: type[T], /) -> None:
        if not (isinstance(name, str) and name):
            refuse("the name", name, "a string that is not empty")
        self.name: Final = name
        self._type = cls

    def __repr__(self) -> str:
        return f"<Carried {self.name!r}>"

    @overload
    def get(self, /) -> T: ...
    @overload
    def get[D](self, default: D, /) -> T | D: ...
    def get(self, default: object = _REQUIRED, /) -> object:
        """Return a copy of the value, or ``default`` if there is none.

        Raises:
            MissingValueError: there is neither a value nor a default, or the value does not fit the type.
        """
        encoded = current_values.get().get(self.name)
        if encoded is None:
            if default is _REQUIRED:
                raise MissingValueError(
                    f"this call carries no {self.name!r}: set it in the caller. The start of an actor, timers, tasks of "
                    "ctx.start_soon, subscribers and the run of a workflow have no values"
                )
            return default
        try:
            return encoded if self._type is str else self._decoder.decode(encoded)
        except ValueError, msgspec.MsgspecError:  # its text may repeat the value
            raise MissingValueError(f"this call carries a {self.name!r} that does not fit {self._type}") from None

    def set(self, value: T, /) -> CarriedToken:
        """Set the value until the end of the ``with`` block. Without one, until the end of the message or of the task.

        Raises:
            EncodeError: the value does not fit the type, or would arrive changed.
            InvalidCallError: all values together have more than 8 192 bytes.
            UsageError: the caller is the ``run`` of a workflow.
        """
        if in_workflow():
            raise UsageError(f"a workflow carries the values of its start: set {self.name!r} there, or in a step")
        try:
            if self._type is str and isinstance(value, str):
                encoded: str = value
            else:
                encoded = to_json(value)
                if self._type is str or self._decoder.decode(encoded) != value:
                    raise ValueError(f"this {type(value).__name__} would not arrive as an equal value")
            encoded.encode()  # refuses lone surrogates
        except (TypeError, ValueError, msgspec.MsgspecError) as error:
            raise EncodeError(f"the value for {self.name!r} does not fit {self._type}: {error}") from error

        values = {**current_values.get(), self.name: encoded}
        check_carried(values)
        return CarriedToken(self.name, values, enter_values(values))

    def filter(self, record: logging.LogRecord) -> bool:
        """Let ``handler.addFilter(REQUEST_ID)`` add the encoded value to each record; ``-`` if there is none."""
        value = current_values.get().get(self.name, "-")
        vars(record).setdefault(self.name, value if value.isprintable() else ascii(value))
        return True

    @cached_property
    def _decoder(self) -> msgspec.json.Decoder[Any]:
        return json_decoder(self._type)  # at the first use, because annotations may name later classes


@final
class CarriedToken:
    """The result of `Carried.set`. The end of its ``with`` block restores the previous value."""

    __slots__ = ("_name", "_token", "_values")

    def __init__(self, name: str, values: dict[str, str], token: Token[dict[str, str]]) -> None:
        self._name = name
        self._values = values
        self._token = token

    def __enter__(self) -> None:
        return None

    def __exit__(self, *error: object) -> None:
        values = current_values.get()
        current_values.reset(self._token)  # raises in another task, which must not get the previous value
        if values is self._values:
            return

        # The block has set other values, which stay.
        others = {name: value for name, value in values.items() if name != self._name}
        before = current_values.get()
        current_values.set({**others, self._name: before[self._name]} if self._name in before else others)
