"""The reason why an ask has no reply yet. It travels between nodes, and becomes a part of an `AskTimeoutError`."""

import msgspec

from casty_trio._base.error_text import escaped
from casty_trio.errors import AskTimeoutError, WaitedFor

MAX_CHARACTERS = 300
"""The length at which each string is cut, so that a `Delay` fits into the smallest frame."""


class Delay(msgspec.Struct, frozen=True, array_like=True):
    """The reason why an ask has no reply yet: where its message waits, and for what.

    Attributes:
        node: the id of the node that has the message; None outside a cluster, or if it is unknown.
        waited_for: see `AskTimeoutError`.
        text: a clause for the error. Any client may read it.
        details: the actor's current method or message class and its line, or the node's seeds. Only operators may read them.
    """

    node: str | None
    waited_for: WaitedFor
    text: str
    details: str = ""

    def escape(self) -> Delay:
        """Return a copy whose strings are safe for errors and logs, because they come from a peer."""
        text = escaped(self.text, MAX_CHARACTERS)
        details = escaped(self.details, MAX_CHARACTERS)
        return Delay(self.node and escaped(self.node, MAX_CHARACTERS), self.waited_for, text, details)


def silent_node(node: str) -> Delay:
    """The reason for the timeout of an ask whose node has sent neither a reply nor an explanation."""
    return Delay(node, "node", "the node did not respond: it may be frozen, overloaded or cut off")


def timeout_error(text: str, delay: Delay | None) -> AskTimeoutError:
    """Create an `AskTimeoutError` with the message ``text``, followed by ``delay``: why the reply is missing, if known."""
    if delay is None:
        return AskTimeoutError(text)
    place = f" on {delay.node}" if delay.node else ""
    details = f" ({delay.details})" if delay.details else ""
    error = AskTimeoutError(f"{text}{place}: {delay.text}{details}")
    error.node = delay.node
    error.waited_for = delay.waited_for
    return error
