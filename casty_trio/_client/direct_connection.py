"""A direct connection of a client to a node that is not its contact. The first message for that node opens it.

```text
DIALING --the node accepts--> CONNECTED --the node leaves--> LEAVING --the relay is over--> REDIRECTED
```

A leaving node *relays* the client's last messages to other nodes. Newer messages must not overtake them through the contact,
so they wait. The relay is over when the node sends ``RELAY_DONE``, or after `REDIRECT` seconds. A failed dial, or the end of
the link, leads from each state to REDIRECTED. A `DirectConnection` never reconnects: `ConnectionRouter` creates a new one.

| state      | a new tell              | a tell that was written | an ask that was written | the exit, with unsent tells  |
| ---------- | ----------------------- | ----------------------- | ----------------------- | ---------------------------- |
| DIALING    | is buffered             | does not exist yet      | does not exist yet      | goes to REDIRECTED           |
| CONNECTED  | is queued               | is on its way           | waits for its reply     | writes them (4)              |
| LEAVING    | is buffered (1)         | is relayed              | waits for its reply     | waits for REDIRECTED         |
| REDIRECTED | goes to the contact (1) | may be lost (3)         | waits for its reply (2) | the contact has them         |

1. A message for a plain actor is still written as long as the connection lasts, because that actor exists only on this node.
2. When the connection ends, the ask fails with `OutcomeUnknownError`, or is sent again if its entity is durable.
3. The client never writes a tell twice. If the connection has ended before the node confirmed its bytes, it logs a warning.
4. Within ``close_timeout``.

The buffer is written in order on entering CONNECTED, and passed to the `ContactConnection` on entering REDIRECTED. A tell
that exceeds `LinkSettings.queue` is dropped with a warning. So are all buffered tells if a cancel scope ends the block.
`send` buffers nothing: in DIALING and LEAVING, it waits for the next state.
"""

from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from functools import partial

import anyio

from casty_trio._base.errors import LinkClosedError, LinkFullError
from casty_trio._base.interfaces.member import Member
from casty_trio._base.logs import Log, library_logger
from casty_trio._client.connections import REDIRECT, ClientConnection
from casty_trio._client.contact_connection import ContactConnection
from casty_trio._client.runtime import ClientRuntime
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.link import Link
from casty_trio._wire.transport.message_buffer import BufferedMessage
from casty_trio.errors import HandshakeError

log: Log = library_logger("client")

OnChange = Callable[["DirectConnection"], None]


class DirectState(Enum):
    """The states of a `DirectConnection`; see the table above."""

    DIALING = auto()
    CONNECTED = auto()
    LEAVING = auto()
    REDIRECTED = auto()


class DirectConnection(ClientConnection):
    """A direct connection to one member, from the first message for it to the end of its link.

    Parameters:
        runtime: shared by all parts of the client.
        contact: takes over the messages that this connection cannot send. Its ``on_frame`` also gets the received frames.
        member: the node.
        on_redirect: called before messages are passed to the contact.
        on_end: called when the connection has ended, or could not be made.
    """

    def __init__(
        self, runtime: ClientRuntime, contact: ContactConnection, member: Member, on_redirect: OnChange, on_end: OnChange
    ) -> None:
        super().__init__(runtime)
        self.member: Member = member
        self._contact = contact
        self._on_redirect = on_redirect
        self._on_end = on_end
        self._state = DirectState.DIALING
        self._route_known = anyio.Event()  # set if it is known which way messages take: this connection, or the contact
        self._end_reason = ""  # why this client ends the connection

    def _link_for(self, kind: int) -> Link | None:
        """Return the link for a frame of this kind; None if there is none.

        A leaving node still gets messages for its plain actors, but none for entities.
        """
        return self.link if kind == FrameKind.ACTOR else self._active_link

    def _buffer_or_reroute(self, message: BufferedMessage) -> None:
        link = self._link_for(message.kind)
        if link is not None:  # the node is leaving
            with suppress(LinkClosedError):
                (link.write_always if message.ask else link.write)(message.kind, message.body)
                return
        if self._state is DirectState.REDIRECTED and link is None:
            self._contact.take_over(message)
        elif self._buffer.fits(message):
            self._buffer.add(message)
        else:
            raise LinkFullError(f"too much waits for the connection to {self.member.node_id} already")

    async def send(self, kind: int, body: bytes) -> None:
        while (link := self._link_for(kind)) is not None or self._state is not DirectState.REDIRECTED:
            if link is None:
                await self._route_known.wait()
                continue
            if link is self._full_link and self.has_backlog:
                if await self._send_behind_backlog(kind, body):
                    return
                continue
            with suppress(LinkClosedError):
                await link.send(kind, body)
                return
            await self.ended.wait()  # the messages that the connection did not write go first
        await self._contact.send(kind, body)

    def _redirect_later(self) -> None:
        self._state = DirectState.LEAVING
        self._route_known = anyio.Event()
        self._runtime.call_later(REDIRECT, self._redirect)

    def on_relay_done(self) -> None:
        if self._state is DirectState.LEAVING:
            self._redirect()

    async def wait_for_held_tells(self) -> None:
        """Wait while tells are held back for a leaving node. After `close`, they would overtake those that it passes on."""
        if self._state is DirectState.LEAVING and self._buffer.count:
            await self._route_known.wait()

    def _redirect(self) -> None:
        """Send the buffered and all later messages through the contact, because this node leaves or is disconnected.

        Messages for plain actors of the node keep using the direct connection while it lasts.
        """
        self._state = DirectState.REDIRECTED
        self._route_known.set()
        self._on_redirect(self)
        for message in self._buffer.take():
            self._contact.take_over(message)

    def close(self, reason: str, *, flush: bool) -> None:
        """Close the connection; with ``flush``, write all queued messages before."""
        self._end_reason = reason
        if flush:
            self._end_backlog(lambda message: not message.ask)
        if self.link is not None:
            (self.link.close if flush else self.link.abandon)(reason)
        else:  # `run` still dials, and ends when the dial is over
            self._redirect()
            self.ended.set()

    async def run(self) -> None:
        """Connect, write the buffered messages, and read until the connection ends."""
        timeout = self._runtime.settings.client.establishing
        reason = f"it did not reply in {timeout:g} s"
        try:
            try:
                with anyio.move_on_after(timeout):
                    self.link: Link | None = await self._runtime.dial(self.member.address)
            except (OSError, HandshakeError) as error:
                reason = str(error) or type(error).__name__

            if self.link is not None:
                # `close` may have been called during the dial.
                if self._end_reason:
                    self.link.abandon(self._end_reason)
                else:
                    self._state = DirectState.CONNECTED
                self._runtime.on_direct_connected(self.member.address)
                self._flush(self.link)
                self._route_known.set()
                reason = await self.link.run(partial(self._contact.on_frame, self, self.link))
        finally:
            self._runtime.on_direct_ended(self.member.address)
            # The router tells a failed dial from a lost connection by `link`, which `_end_link` clears.
            self._on_end(self)
            self._end_link(f"the connection to {self.member.node_id} ended before a reply came: {reason}")
            self._redirect()
            self.ended.set()

        if not self._end_reason:
            log.info("the additional connection to %s ended: %s", self.member.node_id, reason)
