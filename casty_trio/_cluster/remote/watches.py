"""The watches between this node and one other, in both directions. A part of `Peer`.

A watch outlives a broken connection. It ends with `NodeGoneError` only if the other node is gone; see
`_cluster.remote.peers`.

Each new connection starts with a WATCH frame for each watched actor of the other node. If the actor has ended, that node
replies TERMINATED immediately. The receiver confirms it with UNWATCH. Until then, the node of the actor remembers
the end, and reports it again if the other node repeats the watch on the next connection.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from casty_trio._actors.refs import WatchableRef, Watcher
from casty_trio._base.error_text import describe_error
from casty_trio._base.errors import LinkClosedError
from casty_trio._base.refs.ref import ActorRef
from casty_trio._wire.transport import messages
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.link import Link
from casty_trio.errors import MessageTooLargeError, NodeGoneError

type Key = tuple[str, int]
"""Path and incarnation of an actor, as in a WATCH frame."""

type Target = tuple[str, int, int]
"""Path, incarnation, and the uid of the node; uid 0 stands for any process at the address of the node."""


class IncomingWatch:
    """A watch of the other node on an actor of this one.

    Attributes:
        key: the actor, as the other node names it.
        number: the number of the watch at the other node.
        ref: the actor; None when it has ended.
        failure: the error with which it has failed, if any.
    """

    __slots__ = ("_watches", "failure", "key", "number", "ref")

    def __init__(self, watches: RemoteWatches, key: Key, number: int, ref: WatchableRef[Any] | None) -> None:
        self._watches = watches
        self.key: Key = key
        self.number: int = number
        self.ref: WatchableRef[Any] | None = ref
        self.failure: str | None = None

    def on_actor_ended(self, ref: ActorRef[Any], failure: Exception | None) -> None:
        self.ref = None
        self.failure = None if failure is None else describe_error(failure)[: messages.MAX_FAILURE_TEXT]
        self._watches.report_end(self)

    def cancel(self) -> None:
        if self.ref is not None:
            self.ref.remove_watcher(self)


class OutgoingWatch(msgspec.Struct, eq=False):
    """The watchers of this node on one actor of the other node.

    Attributes:
        watchers: each with the ref that it has used.
        number: identifies the watch when it is repeated on another connection.
        sent_to: the uid of the process that has received the WATCH frame; 0 if none has.
    """

    watchers: dict[Watcher, ActorRef[Any]]
    number: int
    sent_to: int = 0


class RemoteWatches:
    """The watches between this node and one other.

    Parameters:
        find_actor: finds an actor that the other node wants to watch.
    """

    def __init__(self, find_actor: Callable[[str, int], WatchableRef[Any] | None]) -> None:
        self._find_actor = find_actor
        self._link: Link | None = None  # the current connection
        self._last_number = 0
        self._outgoing: dict[Target, OutgoingWatch] = {}
        self._incoming: dict[Key, IncomingWatch] = {}
        self._previous: dict[Key, IncomingWatch] = {}  # of earlier connections, until the other node repeats them

    @property
    def watching(self) -> int:
        """The number of watches that local actors have on actors of the other node."""
        return sum(len(watch.watchers) for watch in self._outgoing.values())

    @property
    def watched(self) -> int:
        """The number of actors of this node that the other one watches."""
        return sum(watch.ref is not None for watch in (*self._incoming.values(), *self._previous.values()))

    def __bool__(self) -> bool:
        return bool(self._outgoing)

    def uids(self) -> set[int]:
        """The node uids in the addresses of the watched remote actors. They may belong to several starts of that node."""
        return {target[2] for target in self._outgoing}

    # --- Watches of this node -----------------------------------------------------------------------------------------

    def watch(self, target: Target, ref: ActorRef[Any], watcher: Watcher) -> bool:
        """Let a local ``watcher`` watch an actor of the other node. Returns whether it is the first watcher of that actor.

        ``target`` is the actor's path, incarnation and node uid. The watcher gets ``ref`` back when the actor ends.
        """
        watch = self._outgoing.get(target)
        if watch is not None:
            watch.watchers[watcher] = ref
            return False
        same = next((self._outgoing[each] for each in self._targets(*target[:2]) if each in self._outgoing), None)
        if same is None:
            self._last_number += 1
        # The other node has one watch for the refs with and without its uid, so these need the same number.
        number = same.number if same is not None else self._last_number
        self._outgoing[target] = watch = OutgoingWatch({watcher: ref}, number)
        self._request(target, watch)
        return True

    def unwatch(self, target: Target, watcher: Watcher) -> None:
        watch = self._outgoing.get(target)
        if watch is None or watch.watchers.pop(watcher, None) is None or watch.watchers:
            return
        del self._outgoing[target]
        path, incarnation, uid = target
        watched = any(same in self._outgoing for same in self._targets(path, incarnation))
        if self._is_connected_to(uid) and not watched:
            self._send(FrameKind.UNWATCH, messages.WatchFrame(path, incarnation))

    def on_terminated(self, key: Key, failure: Exception | None) -> None:
        """Notify the local watchers that a remote actor has ended, and confirm this to its node.

        ``key`` is its path and incarnation. The notice follows all messages that the actor has sent on this connection.
        """
        self._send(
            FrameKind.UNWATCH, messages.WatchFrame(*key)
        )  # first, because a watcher may watch the next actor immediately
        for target in self._targets(*key):
            self._notify(target, failure)

    def process_removed(self, uid: int | None, reason: str) -> None:
        """End the watches of actors in a process that has ended or was removed.

        If ``uid`` is None, do this for all processes of the node.
        """
        for target, watch in list(self._outgoing.items()):
            if uid in (None, target[2] or watch.sent_to):
                self._notify(target, NodeGoneError(reason))

    def _notify(self, target: Target, failure: Exception | None) -> None:
        watch = self._outgoing.pop(target, None)
        if watch is not None:
            for watcher, ref in watch.watchers.items():
                watcher.on_actor_ended(ref, failure)

    def _request(self, target: Target, watch: OutgoingWatch) -> None:
        if self._link is not None and self._is_connected_to(target[2]):
            watch.sent_to = self._link.peer.uid
            self._send(FrameKind.WATCH, messages.WatchFrame(*target[:2], watch.number))

    def _targets(self, path: str, incarnation: int) -> tuple[Target, Target]:
        """The two keys under which an actor of the connected node may be watched: without and with the node's uid."""
        uid = self._link.peer.uid if self._link is not None else 0
        return (path, incarnation, 0), (path, incarnation, uid)

    def _is_connected_to(self, uid: int) -> bool:
        return self._link is not None and uid in (0, self._link.peer.uid)

    # --- Watches of the other node ------------------------------------------------------------------------------------

    def on_watch(self, body: memoryview) -> None:
        """Start to watch a local actor for the other node. If the actor does not run, report its end immediately."""
        frame = messages.unpack(messages.WatchFrame, body)
        key = (frame.path, frame.incarnation)

        # After a reconnect, the other node repeats its watches. The old watch is kept, because it knows whether and how the
        # actor has ended in the meantime.
        previous = self._previous.pop(key, None)
        if previous is not None and previous.number == frame.number:
            self._incoming[key] = previous
            if previous.ref is None:
                self.report_end(previous)
            return

        # With another number, the other node has ended the previous watch, but its UNWATCH was lost or could not be sent.
        if previous is not None:
            previous.cancel()

        # The key exists already if two refs name the same actor, with and without the uid of this node.
        if key not in self._incoming:
            ref = self._find_actor(*key)
            watch = self._incoming[key] = IncomingWatch(self, key, frame.number, ref)
            if ref is None:
                self.report_end(watch)
            else:
                ref.add_watcher(watch)

    def on_unwatch(self, body: memoryview) -> None:
        """Remove the other node's watch of a local actor: it has cancelled the watch, or confirmed the actor's end."""
        frame = messages.unpack(messages.WatchFrame, body)
        watch = self._incoming.pop((frame.path, frame.incarnation), None)
        if watch is not None:
            watch.cancel()

    def report_end(self, watch: IncomingWatch) -> None:
        """Tell the other node that a local actor which it watches has ended.

        The watch is kept until that node confirms, so that the notice can be sent again after a reconnect.
        """
        if self._link is not None and self._incoming.get(watch.key) is watch:
            self._send(FrameKind.TERMINATED, messages.TerminatedFrame(*watch.key, watch.failure))

    def forget_incoming(self) -> None:
        """Remove all watches that the other node has on local actors, because it has ended or was disconnected for long."""
        for watch in (*self._incoming.values(), *self._previous.values()):
            watch.cancel()
        self._incoming = {}
        self._previous = {}

    # --- Connections --------------------------------------------------------------------------------------------------

    def attach(self, link: Link) -> None:
        """Use the new connection ``link``, and send all watches of remote actors again.

        The other node also sends its watches again. The end of a local actor is reported only after the watch of that actor
        has arrived on ``link``.
        """
        self._link = link
        for watch in self._previous.values():
            watch.cancel()
        self._previous, self._incoming = self._incoming, {}
        for target, outgoing in self._outgoing.items():
            self._request(target, outgoing)

    def detach(self) -> None:
        """Stop using a connection that has ended. The watches remain for the next connection."""
        self._link = None

    def _send(self, kind: int, frame: messages.WatchFrame | messages.TerminatedFrame) -> None:
        """Send a frame about a watch, if there is a connection. It ignores the queue's limit, since it must not be lost."""
        if self._link is not None:
            # The connection may have just ended; and the other node has no actor whose path is too long.
            with suppress(LinkClosedError, MessageTooLargeError):
                self._link.write_always(kind, messages.pack(frame))
