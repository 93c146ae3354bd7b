"""Masks the secrets of encoded values where an error repeats them, as an HTTP error does with a key in its URL (M4)."""

from collections.abc import Iterator
from contextlib import suppress
from typing import cast
from urllib.parse import quote, quote_plus

from casty_trio._base.error_text import error_message
from casty_trio._wire.serialization.stored.shown_values import DAMAGED, decode_untyped
from casty_trio._wire.serialization.types.secret_values import ENCODED_KEY, MASK, SECRET_KEY


class SecretMask:
    """Replaces the secrets of some encoded values with asterisks. Apply it before a string is shortened."""

    def __init__(self, *encoded: bytes) -> None:
        spellings = set[str]()
        for each in encoded:
            if ENCODED_KEY in each:
                with suppress(*DAMAGED):
                    spellings.update(_secrets_in(decode_untyped(each), is_secret=False))
        # The longest comes first, because one secret may contain another.
        self._spellings = sorted(filter(None, spellings), key=lambda each: (-len(each), each))

    def mask_text(self, text: str) -> str:
        for spelling in self._spellings:
            text = text.replace(spelling, MASK)
        return text

    def mask_error(self, error: BaseException) -> BaseException:
        """Return ``error``, or a stand-in if a message or note in its chain contains a secret.

        The stand-in is only for reports: it has the class name and the frames of the original, but not its class. The
        original cannot be changed, because any attribute may go into its message.
        """
        chain = _chain_of(error) if self._spellings else []
        if all(self.mask_text(text) == text for each in chain for text in (error_message(each), *_notes_of(each))):
            return error
        stand_ins: dict[int, BaseException] = {}
        for original in chain:
            stand_in = self._stand_in(original, stand_ins).with_traceback(original.__traceback__)
            if original.__cause__ is not None:
                stand_in.__cause__ = self._stand_in(original.__cause__, stand_ins)
            if original.__context__ is not None:
                stand_in.__context__ = self._stand_in(original.__context__, stand_ins)
            stand_in.__suppress_context__ = original.__suppress_context__
            for note in _notes_of(original):
                stand_in.add_note(self.mask_text(note))
        return stand_ins[id(error)]

    def _stand_in(self, error: BaseException, known: dict[int, BaseException]) -> BaseException:
        if id(error) not in known:
            cls = type(error)
            message = self.mask_text(error_message(error))
            members = [self._stand_in(each, known) for each in _members_of(error)]

            def show(_: BaseException) -> str:
                return message

            namespace = {"__module__": cls.__module__, "__qualname__": cls.__qualname__, "__str__": show}
            namesake: type = type(cls.__name__, (ExceptionGroup if members else Exception,), namespace)
            known[id(error)] = namesake(message, members) if members else namesake(message)
        return known[id(error)]


def _chain_of(error: BaseException) -> list[BaseException]:
    """Return an exception with its causes, contexts and members, each once."""
    found: dict[int, BaseException] = {}  # by id, because an exception need not be hashable
    remaining: list[BaseException | None] = [error]
    while remaining:
        each = remaining.pop()
        if each is not None and id(each) not in found:
            found[id(each)] = each
            remaining += [each.__cause__, each.__context__, *_members_of(each)]
    return list(found.values())


def _members_of(error: BaseException) -> tuple[BaseException, ...]:
    return cast("BaseExceptionGroup[BaseException]", error).exceptions if isinstance(error, BaseExceptionGroup) else ()


def _notes_of(error: BaseException) -> list[str]:
    with suppress(Exception):  # the attribute may be missing or anything, and the report of a failure must not fail
        return [str(note) for note in error.__notes__]
    return []


def _secrets_in(value: object, *, is_secret: bool) -> Iterator[str]:
    """Yield the spellings of each secret in a decoded value."""
    if type(value) is dict:
        for name, part in cast("dict[object, object]", value).items():
            yield from _secrets_in(part, is_secret=is_secret or name == SECRET_KEY)
    elif type(value) is list:
        for part in cast("list[object]", value):
            yield from _secrets_in(part, is_secret=is_secret)
    elif is_secret and type(value) is bytes:
        yield from _spellings_of(value)
    elif is_secret and type(value) in (str, int):
        yield from _spellings_of(str(value).encode())


def _spellings_of(secret: bytes) -> tuple[str, ...]:
    """Return a secret as itself, in one line, as a ``repr`` escapes it, and as a URL does."""
    text = secret.decode(errors="replace")
    in_urls = (quote(secret), quote(secret, safe=""), quote_plus(secret))
    return text.strip(), " ".join(text.split()), repr(text)[1:-1], repr(secret)[2:-1], *in_urls
