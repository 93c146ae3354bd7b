"""Steps of a chaos test: each applies a fault to a cluster of processes, and checks the result. Figures are in seconds."""

import signal
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import trio

from tests.cluster.membership.chaos.processes import ChaosError, Processes

__all__ = ["NAMES", "PATTERNS", "Figures", "Limits", "Pattern", "cut", "form", "kill", "pause"]

Figures = dict[str, float]
NAMES: Final = ("n1", "n2", "n3", "n4", "n5")
MAX_STARTS: Final = 4
RESTART_DELAY: Final = 3.0
"""The delay before ended nodes are restarted grows by this with each attempt, in seconds."""


@dataclass(frozen=True)
class Pattern:
    """A way to start five nodes: the seeds of each, the order, and the seconds between two starts."""

    seeds: dict[str, Sequence[str]]
    order: Sequence[str] = NAMES
    stagger: float = 0.0


PATTERNS: Final[dict[str, Pattern]] = {
    "one seed, in order": Pattern(dict.fromkeys(NAMES, ("n1",)), stagger=0.1),
    "one seed, the seed last": Pattern(dict.fromkeys(NAMES, ("n1",)), ("n2", "n3", "n4", "n5", "n1"), 0.1),
    "two seeds": Pattern(dict.fromkeys(NAMES, ("n1", "n2")), ("n3", "n2", "n5", "n1", "n4"), 0.1),
    "full mesh, together": Pattern(dict.fromkeys(NAMES, NAMES)),
    "full mesh, 0.37 s apart": Pattern(dict.fromkeys(NAMES, NAMES), stagger=0.37),
    "the others only, in reverse": Pattern(
        {name: [other for other in NAMES if other != name] for name in NAMES}, NAMES[::-1], 0.1
    ),
}


@dataclass(frozen=True)
class Limits:
    """Time limits in seconds, and the settings of the nodes.

    Attributes:
        form: from the last start until all agree.
        remove: from a crash or a partition until the remaining nodes agree on the members.
        join: from a start, or the end of a partition, until all are one cluster again.
        short: the longest pause that must not remove a node.
        long: the shortest pause that must remove a node.
        settings: as in a file.
    """

    form: float = 5.0
    remove: float = 20.0
    join: float = 20.0
    short: float = 5.0
    long: float = 16.0
    settings: dict[str, dict[str, Any]] = field(default_factory=dict)


async def form(cluster: Processes, pattern: Pattern, limits: Limits, **options: Any) -> Figures:
    """C2: start five nodes, which have to agree within a time limit after the last start."""
    arguments = {"settings": limits.settings, **options}
    for name in pattern.order:
        await cluster.start(name, pattern.seeds[name], go=False, **arguments)
    await cluster.wait(lambda: all(cluster.nodes[name].imported for name in NAMES), 60, "imports")
    for position, name in enumerate(pattern.order):
        if position:
            await trio.sleep(pattern.stagger)
        await cluster.say(name, "go")
    at = await cluster.agreed(*NAMES, within=30)
    first, last = (choose(cluster.nodes[name].listening_at for name in NAMES) for choose in (min, max))
    if at - last > limits.form:
        raise ChaosError(f"five nodes agreed {at - last:.1f} s after the last one's start\n{cluster.told()}")
    return {"agreed": at - last, "since the first": at - first}


async def kill(cluster: Processes, name: str, pattern: Pattern, limits: Limits, *, wait: bool, **options: Any) -> Figures:
    """C3 and C4: kill a node, and start it again as a new member. With ``wait``, the others first agree on its removal."""
    figures: Figures = {}
    others = [each for each in NAMES if each != name]
    uid, at = cluster.nodes[name].uid, trio.current_time()
    await cluster.kill(name)
    if wait:
        await cluster.agreed(*others, within=limits.remove)
        figures["removed"] = trio.current_time() - at
    await cluster.start(name, pattern.seeds[name], settings=limits.settings, **options)
    agreed = await _wait_for_one_cluster(cluster, pattern, limits, **options)
    figures["joined"] = agreed - cluster.nodes[name].listening_at
    if cluster.nodes[name].uid == uid or figures["joined"] > limits.join:
        raise ChaosError(f"{name} was killed: uid {uid}, then {cluster.nodes[name].uid}, {figures}\n{cluster.told()}")
    return figures


async def pause(cluster: Processes, name: str, seconds: float, pattern: Pattern, limits: Limits, **options: Any) -> Figures:
    """C5: stop a node for a while.

    A short pause removes no node, and a long one removes the paused node. In between, both are allowed.
    """
    others = [each for each in NAMES if each != name]
    uids = {each: cluster.nodes[each].uid for each in NAMES}
    cluster.signal(name, signal.SIGSTOP)
    try:
        await trio.sleep(seconds)
        if seconds >= limits.long:
            await cluster.agreed(*others, within=limits.remove)
    finally:
        cluster.signal(name, signal.SIGCONT)
    resumed_at = trio.current_time()
    if seconds <= limits.short:
        await trio.sleep(1.0)  # a wrong decision would be known by then
        await cluster.asked(*NAMES)
    else:
        await _wait_until_resumed(cluster, name, uids[name], limits)
    await _wait_for_one_cluster(cluster, pattern, limits, **options)
    now = {each: cluster.nodes[each].uid for each in NAMES}
    changed = [each for each in others if now[each] != uids[each]]
    kept = now[name] == uids[name]
    if changed or (seconds <= limits.short and not kept) or (seconds >= limits.long and kept):
        raise ChaosError(f"{name} was stopped for {seconds:.1f} s: {uids}, then {now}\n{cluster.told()}")
    return {"healed": trio.current_time() - resumed_at, ("kept" if kept else "removed nodes"): 1.0}


async def _wait_for_one_cluster(cluster: Processes, pattern: Pattern, limits: Limits, **options: Any) -> float:
    """Wait until all five nodes are one cluster again. Return the time at which the last one knew it.

    Nodes that have ended are restarted, as a supervisor of processes would do: immediately, and then with growing delays.
    Several attempts may be necessary. A first node without other seeds forms a cluster of its own. If another node joins it
    there before they find the larger cluster, both have to end.
    """
    for attempt in range(MAX_STARTS):
        for name in cluster.ended:
            await trio.sleep(attempt * RESTART_DELAY)
            await cluster.start(name, pattern.seeds[name], settings=limits.settings, **options)
        within = limits.join + 10  # for the start of Python itself
        await cluster.wait(lambda: cluster.ended or cluster.agree(*NAMES), within, "all to be one cluster")
        if cluster.agree(*NAMES):
            return await cluster.agreed(*NAMES, within=within)
    raise ChaosError(f"nodes end again and again\n{cluster.told()}")


async def _wait_until_resumed(cluster: Processes, name: str, uid: int, limits: Limits) -> None:
    """Wait until a paused node has ended or rejoined, or all nodes agree on its previous membership."""

    def settled() -> bool:
        node = cluster.nodes[name]
        return node.process is None or (node.uid != uid and bool(node.members)) or cluster.agree(*NAMES)

    await cluster.asked(*(each for each in NAMES if each != name))
    await cluster.wait(settled, limits.join, f"{name} to know that it was stopped")


async def cut(
    cluster: Processes, minority: Sequence[str], pattern: Pattern, limits: Limits, *, reset: bool, on_downed: str
) -> Figures:
    """C6: partition the cluster, and heal it. Only the majority continues, and only after the minority has ended."""
    majority = [name for name in NAMES if name not in minority]
    uids = {name: cluster.nodes[name].uid for name in NAMES}
    start = trio.current_time()
    cluster.cut(minority, majority, reset=reset)
    for name in minority:
        await cluster.wait(partial(_has_ended, cluster, name), limits.remove, f"{name} to give up")
    agreed = await cluster.agreed(*majority, within=limits.remove)
    figures = {"removed": trio.current_time() - start, "margin": agreed - max(_ended_at(cluster, name) for name in minority)}
    await trio.sleep(1.0)
    if not all(_has_ended(cluster, name) for name in minority) or not cluster.agree(*majority):
        raise ChaosError(f"{minority} were cut off: {figures}\n{cluster.told()}")
    cluster.heal()
    healed_at = trio.current_time()
    await _wait_for_one_cluster(cluster, pattern, limits, on_downed=on_downed)
    figures["healed"] = trio.current_time() - healed_at
    now = {name: cluster.nodes[name].uid for name in NAMES}
    if any((now[name] == uids[name]) != (name in majority) for name in NAMES) or figures["margin"] <= 0:
        raise ChaosError(f"{minority} were cut off: {uids}, then {now}, {figures}\n{cluster.told()}")
    return figures


def _has_ended(cluster: Processes, name: str) -> bool:
    node = cluster.nodes[name]
    return node.how == "downed" if node.process is None else bool(node.state) and not node.members


def _ended_at(cluster: Processes, name: str) -> float:
    node = cluster.nodes[name]
    return node.stopped_at if node.process is None else float(node.state["at"])
