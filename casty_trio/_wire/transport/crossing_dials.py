"""Decides which connection two nodes keep if they dial each other at the same time. Pure."""

from casty_trio._wire.transport.session import (
    Dial,
    Offer,
)
from casty_trio.errors import HandshakeError


class CrossingDials:
    """Decides which connection to keep if this node and another one dial each other at the same time.

    Both nodes decide alone, and keep the same connection.

    A dialer sends HELLO, gets WELCOME, sends CONFIRM and gets READY. It decides at WELCOME, and the other end at CONFIRM.

    | Own dial | Dial of the other node | Connection that both keep |
    | --- | --- | --- |
    | none, or waits for WELCOME | CONFIRM arrives | theirs |
    | waits for READY | CONFIRM arrives | that of the node with the lower uid |
    | is connected | CONFIRM arrives; HELLO was sent without knowing the own connection | ours |
    | is connected | CONFIRM arrives; HELLO was sent later, because the own connection has ended there | theirs |
    | WELCOME arrives | is accepted or connected | theirs |
    | any | CONFIRM arrives after that of a later dial | the later one |

    A refused dial ends with the error ``crossing``. Each HELLO contains the latest dial that its sender has accepted, so the
    other end sees whether the sender knew a connection.
    """

    def __init__(self) -> None:
        self._last_accepted = (0, 0)  # uid and number of the latest accepted dial of the other node
        self._confirmed = 0  # the uid of the process from which the own dial waits for READY
        self._accepting = 0  # accepted dials that are not connections yet

    def dial(self, number: int) -> Dial:
        """Return the handshake fields for this node's connection attempt ``number``.

        The fields include the uid and the number of the last dial that this node has accepted from the peer. The peer uses
        them to detect simultaneous dials.
        """
        return Dial(number, *self._last_accepted)

    def confirm(self, uid: int, *, connected: bool) -> HandshakeError | None:
        """Decide whether to keep a connection that this node has opened, when the other node has replied to its HELLO.

        Returns None to keep it, or the refusal if the other node's connection came first. Call `dial_ended` afterwards.

        Parameters:
            uid: the process that has replied.
            connected: whether there is a connection to it.
        """
        if connected or self._accepting:
            return HandshakeError("crossing", "your dial was quicker, and is connected")
        self._confirmed = uid
        return None

    def dial_ended(self) -> None:
        """Record that this node's dial is over: it has become the connection, or has failed."""
        self._confirmed = 0

    def accept(self, offer: Offer, own_uid: int, own_dial: int) -> HandshakeError | None:
        """Decide whether to keep a connection that the other node has opened, in the last step of its handshake.

        Returns the refusal if another connection between the two wins. After None, `accept_ended` has to be called.

        Parameters:
            offer: the HELLO of the dial.
            own_uid: the uid of this node.
            own_dial: the number of the own dial by which both are connected; 0 if there is none.
        """
        if offer.uid == self._last_accepted[0] and offer.dial <= self._last_accepted[1]:
            return HandshakeError("crossing", "a later dial of yours was let in")
        if self._confirmed == offer.uid and own_uid < offer.uid:
            return HandshakeError("crossing", "we dialled at the same time, and of two nodes the lower uid's dial is kept")
        if own_dial and (offer.seen_uid != own_uid or offer.seen < own_dial):
            return HandshakeError("crossing", "there is a connection that was made while you dialled")
        self._last_accepted = (offer.uid, offer.dial)
        self._accepting += 1
        return None

    def accept_ended(self) -> None:
        """Record that an accepted dial of the other node is over: it has become the connection, or has failed."""
        self._accepting -= 1

    def is_latest(self, uid: int, dial: int) -> bool:
        """Whether attempt number ``dial`` of the process ``uid`` is the last incoming connection that was accepted."""
        return (uid, dial) == self._last_accepted
