"""`Entity`, the base class of objects with a stored state and async methods, and the options of their types."""

from __future__ import annotations

import math
from collections.abc import Iterable
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, Generic, TypedDict, TypeVar, Unpack
from weakref import WeakKeyDictionary

import msgspec
from msgspec.structs import replace

from casty_trio.entities.transaction import transaction_of
from casty_trio.errors import UsageError
from casty_trio.model.address import check_name
from casty_trio.model.class_options import inherit_options
from casty_trio.model.context import Mailbox
from casty_trio.model.entity import Passivation
from casty_trio.validation import MOST_SHARDS, check_count, check_instance, check_role, check_seconds, check_text, refuse

if TYPE_CHECKING:
    from casty_trio.entities.context import EntityContext

S = TypeVar("S")


class EntityOptions(msgspec.Struct, frozen=True):
    """The keywords of an entity class; `Entity` describes them."""

    name: str = ""
    index: tuple[str, ...] = ()
    timeout: float = 30.0
    passivation: Passivation = Passivation()
    event_retention: float = math.inf
    num_shards: int = 100
    role: str | None = None
    mailbox: Mailbox | None = None

    def check(self) -> None:
        """Raise a `SettingsError` for a value that is not allowed."""
        if self.name:
            check_name(self.name, "entity type")
        for field in self.index:
            check_text("each field of index", field)
        check_seconds("timeout", self.timeout, positive=True)
        check_instance("passivation", self.passivation, Passivation)
        check_seconds("event_retention", self.event_retention)
        check_count("num_shards", self.num_shards, 1, MOST_SHARDS)
        check_role("role", self.role)
        check_instance("mailbox", self.mailbox, Mailbox)


class EntityKeywords(TypedDict, total=False):
    """The keywords of an entity class, for type checkers."""

    name: str
    index: Iterable[str]
    timeout: float
    passivation: Passivation
    event_retention: float
    num_shards: int
    role: str | None
    mailbox: Mailbox | None


_options: Final[WeakKeyDictionary[type, EntityOptions]] = WeakKeyDictionary()
"""The options of each class. They are no attribute, so that all names but ``state`` and ``ctx`` belong to the program."""


class Entity(Generic[S]):
    """An object with an id, a stored state and async methods, which runs on one node of the cluster.

    Each public ``async def`` method is a transaction. When it returns, its state, tells, timers and events are stored
    together, and then the caller gets the result. When it raises, none of them happens. An entity runs one method at a time.

    The argument of ``Entity[...]`` is the class of the state. Calling it without arguments gives the initial state. With
    ``Entity[Order | None]``, the initial state is None.

    The options are keywords of the class. A subclass inherits them, except for the name.

    Other Parameters:
        name: the name of the type in the cluster and in the store. By default, the name of the class.
        index: the fields of the state by which ``find`` can search.
        timeout: seconds after which a method is cancelled; 30 by default.
        passivation: when idle entities are removed from memory; by default after two minutes.
        event_retention: seconds for which events are kept; by default for ever.
        num_shards: the number of groups in which the entities move between nodes; 100 by default.
        role: only nodes with this role run the entities.
        mailbox: limits the calls that wait for one entity.

    Raises:
        SettingsError: an option is unknown, or its value is not allowed.

    Examples:
        >>> from dataclasses import dataclass
        >>> @dataclass
        ... class Count:
        ...     value: int = 0
        >>> class Counter(Entity[Count], name="counter", timeout=5):
        ...     async def add(self, amount: int = 1) -> int:
        ...         self.state.value += amount
        ...         return self.state.value
    """

    def __init_subclass__(cls, **keywords: Unpack[EntityKeywords]) -> None:
        super().__init_subclass__()
        given: dict[str, Any] = {**keywords}
        if "index" in given:
            fields: object = given["index"]
            if isinstance(fields, str) or not isinstance(fields, Iterable):
                refuse("index", fields, "a list of field names")
            given["index"] = tuple(given["index"])
        options = inherit_options(cls, given, _options, EntityOptions())
        options.check()
        _options[cls] = replace(options, name=options.name or cls.__name__)

    @cached_property
    def ctx(self) -> EntityContext:
        """The id of the entity, and its access to other entities, timers and events. The constructor can use it, too.

        Raises:
            UsageError: the program has created the object itself.
        """
        name = type(self).__name__  # a node sets the attribute before it calls the constructor
        raise UsageError(f"only a node can create a {name}: serve the class, and call it through system.entity({name}, id)")

    @property
    def state(self) -> S:
        """The state. Change it, or assign a new one. It is stored when the method returns.

        Raises:
            UsageError: no method runs, or the caller is a task that has outlived its method.
        """
        transaction = transaction_of(self, "self.state")
        transaction.has_used_state = True
        state: S = transaction.state
        return state

    @state.setter
    def state(self, state: S) -> None:
        transaction = transaction_of(self, "self.state")
        transaction.has_used_state, transaction.state = True, state


def options_of(cls: object) -> EntityOptions:
    """The options of an entity class.

    Raises:
        SettingsError: it is no subclass of `Entity`.
    """
    if not isinstance(cls, type) or cls not in _options:
        refuse("the type of an entity", cls, "a subclass of Entity")
    return _options[cls]
