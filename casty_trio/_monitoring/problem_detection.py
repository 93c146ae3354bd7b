"""Picks the things that need attention from the results of an `Inspector`, for ``top`` and the dashboard."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Final, Literal

import msgspec

from casty_trio._actors.metrics.reports import NodeReport, QueueReport, StoreReport
from casty_trio._durable.engine.events.retention import DELAYS_ERASURE
from casty_trio._durable.engine.stored_message_delivery import MAX_COUNTED
from casty_trio._monitoring.actor_activity import AT_LIMIT, STUCK_AFTER, WAITING_TO_RESTART
from casty_trio._monitoring.formatting import count, date, duration_text, number
from casty_trio._monitoring.inspector_results import Activity, ClusterDetail, Top, WaitingCalls
from casty_trio._monitoring.requests import MAX_ROWS
from casty_trio._stores.workflow_commands import FAILING_AFTER

STALLED_AFTER: Final = 1.0
"""Seconds after which a commit or a load that still waits for the store is reported as a problem."""

FLOODED_FROM: Final = 100
"""The number of messages in one mailbox from which it is reported."""

BEHIND_AFTER: Final = 30.0
"""A shorter mailbox is reported, too, if its oldest message has waited for so many seconds, and its newest one will."""

SEVERE_AFTER: Final = 5.0
"""Seconds after which most callers have given up. A shorter wait for a handler or the store is only a warning."""

SEVERE_WAIT: Final = 30.0
"""Seconds at a ``limit`` after which a wait is severe, as in the Prometheus alert. A server that is only full is healthy."""

SEVERE_FAILURES: Final = 5

RECOVERED_AFTER: Final = 60.0
"""Seconds after its last failure from which an actor no longer counts as failing, unless it still waits to restart."""

MIN_FAILED: Final = 3
"""The number of recently failed workflows from which their type can be reported, as in the Prometheus alert."""

DOWN_AFTER: Final = 10.0
"""Seconds after which a singleton without a host is reported. A planned move takes less time."""

STANDSTILL_AFTER: Final = 900.0
"""Seconds without an admission after which a queue with waiting workflows is reported, as in the Prometheus alert."""

OUTBOX_LATE_AFTER: Final = 60.0
"""Seconds after which an outbox that no node has emptied is reported, as in the Prometheus alert."""

LOSS_NOTICE: Final = 3600.0
"""Seconds for which a member that was declared down is reported."""

CERTIFICATE_NOTICE: Final = 14 * 86_400.0
"""Seconds before the expiry of a certificate from which it is reported."""

CHILD_REMEDY: Final = "Remove the cause and resume the child, or cancel its parent by force"

CANCELLATION_OF_PAUSED: Final = (
    "A paused workflow resumes, so that it can run its compensations and end. If the cause of its pause is still there, it "
    "pauses again. Then correct the cause, or end it by force."
)


class Problem(msgspec.Struct, frozen=True):
    """One thing that needs attention.

    Attributes:
        kind: the kind of the problem.
        subject: the entity, actor, type, queue, schedule, projection, store or member that has it.
        node: the nodes that report it; empty if it concerns a member or the whole cluster.
        text: the rest of the sentence that starts with the subject.
        activity: the work of the entity or actor; None for other subjects.
        error: the last error; empty if there is none.
        place: the line at which the handler waits or has failed; empty if there is none.
        is_severe: whether work remains undone. Otherwise it is a warning.
    """

    kind: Literal[
        "outside",
        "split",
        "store",
        "link",
        "unreachable",
        "silent",
        "lost",
        "late",
        "certificate",
        "retrying",
        "set aside",
        "paused",
        "failed",
        "down",
        "hung",
        "unserved",
        "snapshot",
        "queue",
        "schedule",
        "outbox",
        "projection",
        "stuck",
        "waiting",
        "flooded",
        "failing",
    ]
    subject: str
    node: str
    text: str
    activity: Activity | None = None
    error: str = ""
    place: str = ""
    is_severe: bool = True

    @property
    def description(self) -> str:
        """The text, the error and the place in one line."""
        return self.text + (f": {self.error}" if self.error else "") + (f", at {self.place}" if self.place else "")


def find_problems(cluster: ClusterDetail, top: Top) -> list[Problem]:
    """Return the problems of a cluster, severe problems before warnings.

    Within each group, problems of the store and of members come first, because they often cause those of entities.
    """
    reports = [each.report for each in cluster.members if each.report]
    now = max((report.time for report in reports), default=0.0)
    actors = {(each.node, each.path): each for each in (*top.stuck, *top.waiting, *top.queued, *top.failing)}
    problems = [*_of_store(cluster), *_of_members(cluster), *_of_lost_members(cluster, now)]
    problems += [problem for report in reports for problem in _of_node(report, cluster.seen_by)]
    problems += [*_of_singletons(reports, top), *_of_failed_workflows(reports)]
    problems += [*_of_failed_messages(reports), *_of_workflows(reports), *_of_schedules(reports)]
    problems += [problem for each in queues_of(cluster) if (problem := problem_of_queue(each))]
    problems += [problem for each in actors.values() for problem in problems_of_actor(each, now)]
    return sorted(problems, key=lambda problem: not problem.is_severe)


def problems_of_actor(each: Activity, now: float) -> Iterator[Problem]:
    """The problems of one entity or other actor. ``now`` is in seconds since 1970."""
    # An actor at its limit is not stuck in a handler. The calls that wait for it are reported below.
    if each.busy_for is not None and each.busy_for >= STUCK_AFTER and each.status != AT_LIMIT:
        text = f"has been in {each.message or 'its handler'} for {duration_text(round(each.busy_for))}"
        yield Problem("stuck", each.name, each.node, text, each, place=each.place, is_severe=each.busy_for >= SEVERE_AFTER)

    for calls in each.waiting:
        # If no call of the method runs, the cause is not its limit, but an ordinary method or a move.
        if calls.age >= STUCK_AFTER and calls.behind is not None:
            place = calls.behind.place
            text = f"has {waiting_text(calls)}"
            yield Problem("waiting", each.name, each.node, text, each, place=place, is_severe=calls.age >= SEVERE_WAIT)

    # The age alone may be too high, because only some arrivals are recorded. The rate alone is too low after a start.
    is_behind = each.oldest_queued >= BEHIND_AFTER and 0 < each.rate * BEHIND_AFTER <= each.queued
    if each.queued >= FLOODED_FROM or is_behind:
        text = f"has {count(each.queued, 'queued message')}, and handles {number(each.rate)} per second"
        if is_behind:
            text += f". The oldest has waited for up to {duration_text(round(each.oldest_queued))}"
        yield Problem("flooded", each.name, each.node, text, each)

    is_down = each.status == WAITING_TO_RESTART
    if (last := each.last_failure) and (is_down or now - last.at < RECOVERED_AFTER):
        text = "has failed once" if each.failures == 1 else f"has failed {count(each.failures, 'time')}"
        text += ", and waits to restart" if is_down else ""
        is_severe = is_down or each.failures >= SEVERE_FAILURES
        yield Problem("failing", each.name, each.node, text, each, last.error, last.place, is_severe)


def waiting_text(calls: WaitingCalls) -> str:
    """Describe how many calls wait, where, for how long, and behind which running call."""
    where = f"at the limit of {calls.method}" if calls.method else "for a worker"
    text = f"{count(calls.count, 'call')} waiting {where} for up to {duration_text(round(calls.age))}"
    if calls.behind is not None:
        text += f", behind a call of {calls.behind.method} that has run for {duration_text(round(calls.behind.age))}"
    return text


def queues_of(cluster: ClusterDetail) -> tuple[QueueReport, ...]:
    """Return the reports of all queues in the cluster.

    Each member that serves workflows reports all queues. This picks one member, preferably with an available store.
    """
    reports = [each.report for each in cluster.members if each.report and each.report.queues]
    reports.sort(key=lambda report: report.store is not None and not report.store.available)  # their numbers are old
    return reports[0].queues if reports else ()


def status_of_queue(queue: QueueReport) -> Literal["paused", "blocked", "stalled", "working", "idle"]:
    """The status of a queue for display.

    ``blocked`` means that it has nothing running and a blocked key, and ``stalled`` that it has admitted none for
    `STANDSTILL_AFTER`.
    """
    if queue.is_paused:
        return "paused"
    if queue.blocked_keys and not queue.running:
        return "blocked"
    return "stalled" if queue.standstill >= STANDSTILL_AFTER else "working" if queue.running or queue.queued else "idle"


def problem_of_queue(queue: QueueReport) -> Problem | None:
    """Return why ``queue`` holds up workflows, with the remedy; None if it works."""
    waiting = count(queue.queued, "queued workflow")
    if queue.is_paused and queue.queued:
        return Problem("queue", queue.name, "", f"is paused, and has {waiting}. Resume it to start them", is_severe=False)

    if keys := queue.blocked_keys:
        text = (
            f"has the blocked {'key' if len(keys) == 1 else 'keys'} {', '.join(map(repr, keys))}. Workflows wait behind one "
            "that is paused, is failing, or has no node: remove the cause, or cancel that one"
        )
        return Problem("queue", queue.name, "", text, is_severe=False)

    if queue.paused_child:
        text = f"has a workflow that keeps its place while the child {queue.paused_child} is paused. {CHILD_REMEDY}"
        return Problem("queue", queue.name, "", text, is_severe=False)

    if queue.standstill < STANDSTILL_AFTER:
        return None

    if queue.running:
        remedy = f"Look at its {count(queue.running, 'running workflow')}, or raise its limits"
    else:
        remedy = "Check that a node serves its workflows"
    if queue.limit is None or queue.running < queue.limit:
        remedy += ". It has free places: a queued job shows what else it waits for, such as a thread or a rate"
    text = f"has {waiting}, and has admitted none for {duration_text(queue.standstill)}. {remedy}"
    return Problem("queue", queue.name, "", text, is_severe=False)


def has_failed(store: StoreReport) -> bool:
    """Whether calls of a store fail or hang for long. A short wait, as on a busy machine, also clears ``available``."""
    return not (store.available or 0 < store.hanging_for < SEVERE_AFTER)


def _of_node(report: NodeReport, seen_by: str) -> Iterator[Problem]:
    if not report.cluster_id and report.node_id == seen_by:
        yield Problem("outside", report.node_id, "", "is in no cluster, and sees only itself: ask another node")
    if report.loop_lateness >= SEVERE_AFTER:
        text = f"had its event loop blocked for {duration_text(report.loop_lateness)} in the last minute"
        yield Problem("late", report.node_id, "", text, is_severe=False)
    expiry = report.certificate_expires_at
    if expiry is not None and (left := expiry - report.time) < CERTIFICATE_NOTICE:
        text = (
            f"has a certificate that expires in {duration_text(left)}" if left > 0 else "has a certificate that has expired"
        )
        yield Problem("certificate", report.node_id, "", text, is_severe=left <= 0)


def _of_failed_messages(reports: list[NodeReport]) -> Iterator[Problem]:
    """The warnings about set-aside and retried messages. Each node counts the whole store, so the maximum is used."""
    stores = [report.store for report in reports if report.store]
    if found := max((store.set_aside for store in stores), default=0):
        text = f"keeps {'at least ' * (found >= MAX_COUNTED)}{count(found, 'message')} that could not be handled"
        yield Problem("set aside", stores[0].name, "", text, is_severe=False)
    if found := max((store.retrying for store in stores), default=0):
        text = f"keeps {'at least ' * (found >= MAX_COUNTED)}{count(found, 'failed message')} for another attempt"
        yield Problem("retrying", stores[0].name, "", text, is_severe=False)


def _of_singletons(reports: list[NodeReport], top: Top) -> Iterator[Problem]:
    singletons = [each for report in reports for each in report.types if each.kind == "singleton"]
    running = {each.name for each in singletons if each.running}
    # These have a problem already, which also shows their error.
    restarting = {each.path.split("/")[1] for each in top.failing if each.status == WAITING_TO_RESTART}
    longest = dict(sorted((each.name, each.down_for or 0.0) for each in singletons))
    for name, seconds in longest.items():
        if seconds >= DOWN_AFTER and name not in running | restarting:
            text = (
                f"is a singleton that has not run for {duration_text(round(seconds))}. Check that a node with its role "
                "spawns it, that its lease is free, and that all members are reachable"
            )
            yield Problem("down", name, "", text)


def _of_failed_workflows(reports: list[NodeReport]) -> Iterator[Problem]:
    """The types whose recent workflows have mostly failed. Each node counts its own, so the sum is used."""
    ended = defaultdict[str, Counter[str]](Counter)
    for each in (each for report in reports for each in report.types):
        if each.workflows:
            ended[each.name].update(each.workflows.recently_ended)
    for name, counts in sorted(ended.items()):
        failed = counts["failed"]
        if failed >= MIN_FAILED and failed > counts["completed"]:
            text = f"has failed in {failed:,} of {failed + counts['completed']:,} runs in the last ten minutes"
            yield Problem("failed", name, "", text)


def _of_workflows(reports: list[NodeReport]) -> Iterator[Problem]:
    """The problems of each type of workflows. Each node counts the whole cluster, so the maximum is used."""

    def highest(counts: Iterable[tuple[str, int]], noun: str) -> list[tuple[str, str]]:
        found = dict(sorted(counts))
        return [(name, f"has {'at least ' * (n >= MAX_ROWS)}{count(n, noun)}") for name, n in found.items() if n]

    types = [(each.name, each.workflows) for report in reports for each in report.types if each.workflows]
    for name, text in highest((each for report in reports for each in report.unserved_workflows.items()), "workflow"):
        yield Problem("unserved", name, "", f"{text} that no node serves. Serve the class, or cancel or delete them")
    for name, text in highest(((name, each.paused) for name, each in types), "paused workflow"):
        yield Problem("paused", name, "", text)
    for name, text in highest(((name, each.failing) for name, each in types), "workflow"):
        yield Problem("failing", name, "", f"{text} whose step has been failing for over {duration_text(FAILING_AFTER)}")
    for name, text in highest(((name, each.hung) for name, each in types), "workflow"):
        yield Problem("hung", name, "", f"{text} whose thread has outlived its time limit. A restart of its node ends it")
    for name, text in highest(((name, each.flooded) for name, each in types), "workflow"):
        yield Problem("flooded", name, "", f"{text} whose inbox is full. Let run receive the messages", is_severe=False)


def _of_schedules(reports: list[NodeReport]) -> Iterator[Problem]:
    types = [each for report in reports for each in report.failed_schedules.items()]
    failed = {name: f"{kind}/{run_id}" for kind, schedules in types for name, run_id in schedules.items()}
    for name, run in sorted(failed.items()):
        yield Problem("schedule", name, "", f"has failed in its last run, {run}. Correct the cause, and retry that run")
    blocked = {name: child for report in reports for name, child in report.blocked_schedules.items()}
    for name, child in sorted(blocked.items()):
        text = f"skips its runs, because an earlier one stays an overlap while the child {child} is paused. {CHILD_REMEDY}"
        yield Problem("schedule", name, "", text, is_severe=False)


def _of_store(cluster: ClusterDetail) -> Iterator[Problem]:
    stores = {each.node: each.report.store for each in cluster.members if each.report and each.report.store}
    waits = {node: max(store.oldest_unstored, store.oldest_loading) for node, store in stores.items()}
    stalled = {node: store for node, store in stores.items() if not store.available or waits[node] >= STALLED_AFTER}

    if stalled:
        worst = max(stalled, key=waits.__getitem__)
        errors = [store.last_error for store in stalled.values() if not store.available]
        is_severe = any(map(has_failed, stalled.values())) or waits[worst] >= SEVERE_AFTER
        text = "is unavailable" if errors and is_severe else "is slow"
        if waiting := sum(store.unstored + store.loading for store in stalled.values()):
            text += f"; {waiting} {'change or load waits' if waiting == 1 else 'changes and loads wait'}"
            text += f", the oldest for {duration_text(waits[worst])}"
        error = next(filter(None, errors), "")
        yield Problem("store", stalled[worst].name, ", ".join(stalled), text, error=error, is_severe=is_severe)
    elif (lag := min((store.outbox_lag for store in stores.values()), default=0.0)) >= OUTBOX_LATE_AFTER:
        text = f"has had rows in its outbox for {duration_text(lag)}, so new work starts late"
        yield Problem("outbox", next(iter(stores.values())).name, "", text, is_severe=False)

    if slowed := next((store for store in stores.values() if store.old_snapshot), None):
        text = "has a session with an old snapshot, so workflows start more and more slowly. End its transaction"
        yield Problem("snapshot", slowed.name, "", text, error=slowed.old_snapshot, is_severe=False)
    for name in sorted({name for store in stores.values() for name in store.delaying_projections}):
        yield Problem("projection", name, "", f"is a projection that {DELAYS_ERASURE}", is_severe=False)


def _of_members(cluster: ClusterDetail) -> Iterator[Problem]:
    ids = {each.report.cluster_id for each in cluster.members if each.report and each.report.cluster_id}
    if len(ids) > 1:
        yield Problem("split", cluster.name, "", f"has {len(ids)} cluster ids")
    nodes = {member.node for member in cluster.members}
    for link in sorted({link for member in cluster.members for link in member.broken_links}):
        outside = [node for node in link if node not in nodes]
        text = "cannot connect to each other" + (f", so the cluster continues without {outside[0]}" if outside else "")
        yield Problem("link", " and ".join(link), "", text, is_severe=not outside)
    for member in cluster.members:
        if not member.is_reachable:
            yield Problem("unreachable", member.node, "", "does not reply to heartbeats")
        elif member.node in cluster.silent:
            # One late reply is usual on a busy machine. A member that stays blocked becomes unreachable.
            text = "did not reply in time; it may be busy, or its event loop may be blocked"
            yield Problem("silent", member.node, "", text, is_severe=False)


def _of_lost_members(cluster: ClusterDetail, now: float) -> Iterator[Problem]:
    up = {member.node for member in cluster.members if member.status == "up"}
    for node, moment in cluster.lost.items():
        if now - moment < LOSS_NOTICE:
            text = f"was declared down at {date(moment)} UTC, " + ("and is back" if node in up else "without a handover")
            yield Problem("lost", node, "", text, is_severe=False)
