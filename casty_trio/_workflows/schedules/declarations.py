"""Chooses between the schedules that the nodes declare for one class. There is no I/O here.

Releases have no numbers, so only the history of the schedule shows which one is newer. Each node that serves the class
reports its ``schedule=``, or that it has none.

| The node declares | That takes effect |
| --- | --- |
| a rule that the schedule has never had | immediately |
| an earlier rule, or none | when no member has declared the current rule for `ROLLBACK_DELAY` |
| none when it starts, and no member has reported | immediately, because the whole cluster was replaced |

A release without ``schedule=`` stores nothing, so that most programs pay only one read a minute for each class. The price
is that a removal cannot be told from an old node, and waits for the end of the deploy.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from casty_trio._base.recurrence import Cron, Every, Recurrence

ROLLBACK_DELAY: Final = 300.0
"""Seconds after which a ``schedule=`` that no member declares any more is replaced by a value that a member declares.

The delay lets the only node of a new release restart without the old nodes rolling its schedule back.
"""

JOIN_TIME: Final = 60.0
"""Seconds for which the ``schedule=`` of a node that is not a known member is kept. Gossip about its join may come later."""

MAX_EARLIER: Final = 20


class NodeRule(msgspec.Struct, frozen=True):
    """The ``schedule=`` of the class on one node, and the time of its report in seconds since 1970."""

    uid: int
    when: Cron | Every | None
    at: float


class Declarations(msgspec.Struct, omit_defaults=True):
    """The ``schedule=`` that each node declares for one class, and the one that is in effect.

    Attributes:
        current: the rule that is in effect; None if the schedule is removed.
        earlier: the last rules that were in effect.
        reports: one for each node, the newest last.
        outdated_since: since when members serve the class, and none of them declares ``current``; otherwise 0.
    """

    current: Cron | Every | None = None
    earlier: list[Cron | Every] = []
    reports: list[NodeRule] = []
    outdated_since: float = 0.0

    def add(self, report: NodeRule, is_member: Callable[[int], bool], *, is_starting: bool) -> None:
        """Record ``report``, the ``schedule=`` that one node declares, and update ``current``, the value in effect.

        ``is_starting`` is whether the node has just started to serve the workflow class. ``is_member`` tells whether the
        node with a given uid is in the cluster.
        """
        if any((each.uid, each.when) == (report.uid, report.when) for each in self.reports):
            return
        others = self.rules_of_members(is_member)
        self.reports = [each for each in self.reports if each.uid != report.uid] + [report]
        is_new = report.when is not None and report.when not in self.earlier
        if not others:  # a downtime does not count
            self.outdated_since = 0.0
        if is_new or (report.when is None and is_starting and not others):
            self._change_to(report.when)
        self.review(report.at, lambda uid: uid == report.uid or is_member(uid))

    def review(self, now: float, is_member: Callable[[int], bool]) -> None:
        """Forget the declarations of nodes that have left, and detect that a deploy has rolled back or removed the schedule.

        If no member has declared the current ``schedule=`` for `ROLLBACK_DELAY` seconds, the latest declaration of a member
        takes effect. ``is_member`` tests the uid of a node.
        """
        self.reports = [each for each in self.reports if is_member(each.uid) or now - each.at < JOIN_TIME]
        rules = self.rules_of_members(is_member)
        if not rules or self.current in rules:
            self.outdated_since = 0.0
        elif not self.outdated_since:
            self.outdated_since = now
        elif now - self.outdated_since >= ROLLBACK_DELAY:
            self._change_to(rules[-1])

    def rules_of_members(self, is_member: Callable[[int], bool]) -> list[Recurrence | None]:
        return [each.when for each in self.reports if is_member(each.uid)]

    @property
    def is_disputed(self) -> bool:
        """Whether some node declares another ``schedule=`` than the one in effect, as during a rolling deploy."""
        return any(each.when != self.current for each in self.reports)

    def _change_to(self, when: Recurrence | None) -> None:
        if when != self.current:
            earlier = [each for each in (*self.earlier, self.current) if each is not None and each != when]
            self.current, self.earlier, self.outdated_since = when, earlier[-MAX_EARLIER:], 0.0
