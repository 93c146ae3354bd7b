"""The patterns. All frameworks run these same handlers, and differ only in their `Spawn`."""

from collections.abc import Callable
from random import Random
from typing import Any, Protocol

RING_SIZE = 100
GROUP_SIZE = 50

Tell = Callable[[Any], object]


class Spawn(Protocol):
    def __call__(self, handle: Tell, *, once: bool = False) -> Tell:
        """Start an actor that calls ``handle`` with each message. With ``once``, it stops after the first."""


Pattern = Callable[[Spawn, Tell, int], tuple[int, int]]
"""Starts so many units of work. Returns how many numbers its actors will report, and what their sum has to be."""


def ping_pong(spawn: Spawn, report: Tell, rounds: int) -> tuple[int, int]:
    """Two actors send a number back and forth."""
    pong: Tell = spawn(lambda count: ping(count + 1))
    ping: Tell = spawn(lambda count: report(count) if count == rounds else pong(count))
    ping(0)
    return 1, rounds


def ring(spawn: Spawn, report: Tell, hops: int) -> tuple[int, int]:
    """One token goes round a ring."""

    def member(place: int) -> Tell:
        return spawn(lambda count: report(count + place) if count == hops else members[(place + 1) % RING_SIZE](count + 1))

    members: list[Tell] = [member(place) for place in range(RING_SIZE)]
    members[0](0)
    return 1, hops + hops % RING_SIZE


def fork_join(spawn: Spawn, report: Tell, actors: int) -> tuple[int, int]:
    """Each actor starts, handles one message, and stops."""
    for number in range(actors):
        spawn(report, once=True)(number)
    return actors, sum(range(actors))


def big(spawn: Spawn, report: Tell, pings: int) -> tuple[int, int]:
    """Each actor pings a random one, and the next one after the pong."""

    def member(place: int) -> Tell:
        peers = Random(place).choices(range(GROUP_SIZE), k=pings // GROUP_SIZE)
        sent = 0

        def handle(sender: int | None) -> None:  # None is a pong, or the start
            nonlocal sent
            if sender is not None:
                members[sender](None)
            elif sent < len(peers):
                members[peers[sent]](place)
                sent += 1
            else:
                report(sent)

        return spawn(handle)

    members: list[Tell] = [member(place) for place in range(GROUP_SIZE)]
    for tell in members:
        tell(None)
    return GROUP_SIZE, pings


def chameneos(spawn: Spawn, report: Tell, meetings: int) -> tuple[int, int]:
    """Creatures contend for one mailbox, where they meet in pairs. Two different colours both change into the third."""
    waiting: list[tuple[Tell, int]] = []
    left = meetings

    def pair(guest: tuple[Tell, int]) -> None:
        nonlocal left
        tell, colour = guest
        if not left:
            tell(None)
        elif waiting:
            tell_other, other_colour = waiting.pop()
            tell(other_colour)
            tell_other(colour)
            left -= 1
        else:
            waiting.append(guest)

    def start_creature(colour: int) -> None:
        met = 0

        def handle(other: int | None) -> None:
            nonlocal colour, met
            if other is None:
                report(met)
            else:
                colour = colour if colour == other else 3 - colour - other
                met += 1
                mall((creature, colour))

        creature: Tell = spawn(handle)
        mall((creature, colour))

    mall: Tell = spawn(pair)
    for number in range(GROUP_SIZE):
        start_creature(number % 3)
    return GROUP_SIZE, 2 * meetings


SIZES: dict[Pattern, int] = {ping_pong: 5_000, ring: 10_007, fork_join: 2_000, big: 5_000, chameneos: 3_000}
