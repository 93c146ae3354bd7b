"""The list of members as one node sees it: how two lists merge, and how the leader changes the statuses. Pure.

`MembershipView` is an immutable state-based CRDT (Shapiro et al. 2011): `merge` is commutative, associative and idempotent.
It returns its first argument itself if the second one has nothing new, so an idle cluster creates no new views.

- The status of a member only rises, a removed member stays removed, and of two up numbers the lower one wins.
- Only the member itself writes its `Observation` and its `SeenView`. The higher version wins.
- All tuples are sorted by uid, so equal views have equal bytes and equal digests.

Statuses of a member. `LeaderActions` makes most changes. At *, the node itself sets LEAVING, or any member sets DOWN:

```text
            +--> WEAKLY_UP --+
            |                v
JOINING ----+--------------> UP ---*---> LEAVING -------> EXITING -------> removed
  |                          |              |                                 ^
  +--------------*-----------+-------*------+------> DOWN --------------------+
```

A node can also leave before it is up.
"""

import math
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from casty_trio._base.hashes import blake2b
from casty_trio._base.interfaces.member import Count, Member, MemberStatus, by_address
from casty_trio._base.settings import ClusterSettings
from casty_trio._cluster.membership.split_brain_strategies import removal_margin
from casty_trio._wire.serialization.protocol_messages import encode_message

MAX_MEMBERS: Final = 1_000
"""The largest number of members of a cluster."""

MAX_REMOVED: Final = 1_000
"""How many removed members a view remembers; see `MembershipView.removed`."""

WEAKLY_UP_AFTER: Final = 7.0
"""Seconds without agreement of all members after which joining nodes become *weakly up* and may serve clients."""

EXIT_AFTER: Final = 3.0
"""Seconds that the leader waits for a leaving member to confirm its exit."""

MUST_AGREE: Final = (MemberStatus.UP, MemberStatus.LEAVING)
"""Members with these statuses must have seen a view before the leader acts on it."""

MAY_BE_UNREACHABLE: Final = (MemberStatus.EXITING, MemberStatus.DOWN)
"""Members with these statuses do not prevent convergence."""


# --- The view ---------------------------------------------------------------------------------------------------------


class Observation(msgspec.Struct, frozen=True, array_like=True):
    """The members that one member cannot reach.

    Attributes:
        uid: the observing member.
        version: grows with each change.
        unreachable: uid and counter of each unreachable member, sorted. A member refutes its entry by a higher counter.
        disconnected: the uids of the members to which it has had no connection for a while, sorted; see `LinkWatcher`.
    """

    uid: int
    version: Count
    unreachable: tuple[tuple[int, Count], ...] = ()
    disconnected: tuple[int, ...] = ()


class SeenView(msgspec.Struct, frozen=True, array_like=True):
    """The digest of the latest view that one member has seen. ``version`` grows with each change."""

    uid: int
    version: Count
    digest: int


class MembershipView(msgspec.Struct, frozen=True, array_like=True):
    """The cluster as one node sees it.

    Attributes:
        cluster: a random id that the founder gave the cluster. Views of two clusters never merge.
        members: sorted by uid.
        removed: uid and running number of removed members, sorted. The latest `MAX_REMOVED` are kept.
        observations: one for each member that has reported unreachable members, sorted by uid.
        seen: sorted by uid.
        yields_to: the id of the larger cluster of the same name that replaces this one; 0 if there is none. The id is
            ``cluster`` if another part of the same cluster replaces this part.
        merges: grows whenever a node joins whose last cluster has yielded.
        checks_links: whether a node has to connect to all reachable members before it may join. That delays each join, so
            only the first broken link turns it on. It applies to all nodes: a removed one may return at another address.
    """

    cluster: Annotated[int, Meta(ge=1)]
    members: Annotated[tuple[Member, ...], Meta(max_length=MAX_MEMBERS)] = ()
    removed: Annotated[tuple[tuple[int, Count], ...], Meta(max_length=MAX_REMOVED)] = ()
    observations: tuple[Observation, ...] = ()
    seen: tuple[SeenView, ...] = ()
    yields_to: int = 0
    merges: Count = 0
    checks_links: bool = False

    @property
    def removals(self) -> int:
        """The number of members that were removed since the cluster was founded, including those no longer listed."""
        return max([len(self.removed), *(number for _, number in self.removed)])

    @property
    def generation(self) -> int:
        """A number that grows whenever a member comes up or is removed."""
        # A removal counts twice, because it also lowers the number of members by one.
        return 2 * self.removals + sum(member.up_number > 0 for member in self.members)

    def member(self, uid: int) -> Member | None:
        return _find(self.members, uid)

    def was_removed(self, uid: int) -> bool:
        return any(each == uid for each, _ in self.removed)

    def observation(self, uid: int) -> Observation:
        return _find(self.observations, uid) or Observation(uid, 0)

    def with_member(self, member: Member) -> MembershipView:
        """Return a view with this member added. It replaces a member with the same uid."""
        return msgspec.structs.replace(self, members=_with(self.members, member))

    def with_status(self, uid: int, status: MemberStatus) -> MembershipView:
        """Return a view in which the member ``uid`` has ``status``.

        Statuses only advance: the view is unchanged if the member has already reached or passed ``status``.
        """
        member = self.member(uid)
        if member is None or status <= member.status:
            return self
        return self.with_member(msgspec.structs.replace(member, status=status))

    def with_observation(self, uid: int, unreachable: Iterable[tuple[int, int]]) -> MembershipView:
        """Return a view in which ``unreachable`` replaces the list of members that the member ``uid`` cannot reach.

        Each pair is the uid of such a member and its ``counter``, which SWIM calls the incarnation number. Returns ``self``
        if the list is unchanged.
        """
        old = self.observation(uid)
        new = tuple(sorted(unreachable))
        if old.unreachable == new:
            return self
        observation = Observation(uid, old.version + 1, new, old.disconnected)
        return msgspec.structs.replace(self, observations=_with(self.observations, observation))

    def with_disconnected(self, uid: int, disconnected: Iterable[int]) -> MembershipView:
        """Return a view with a new list of the members to which ``uid`` has no connection; ``self`` if it is unchanged."""
        old = self.observation(uid)
        new = tuple(sorted(disconnected))
        if old.disconnected == new:
            return self
        observation = Observation(uid, old.version + 1, old.unreachable, new)
        return msgspec.structs.replace(self, observations=_with(self.observations, observation))

    def with_seen(self, uid: int, view_digest: int) -> MembershipView:
        """Return a view which records that the member ``uid`` has seen the view with the hash ``view_digest``.

        Returns ``self`` if that is recorded already.
        """
        old = _find(self.seen, uid) or SeenView(uid, 0, 0)
        if old.digest == view_digest:
            return self
        return msgspec.structs.replace(self, seen=_with(self.seen, SeenView(uid, old.version + 1, view_digest)))

    def without(self, uids: Iterable[int]) -> MembershipView:
        """Return a view in which these members are removed. Their uids are remembered, so that no merge adds them again."""
        removed = dict(self.removed) | {uid: number for number, uid in enumerate(uids, self.removals + 1)}
        return _drop_removed(msgspec.structs.replace(self, removed=_latest(removed)))


def merge(one: MembershipView, other: MembershipView) -> MembershipView:
    """Merge two views of one cluster. Returns ``one`` itself if ``other`` has nothing new.

    Raises:
        ValueError: the views belong to two clusters.
    """
    if one is other or one == other:
        return one
    if one.cluster != other.cluster:
        raise ValueError(f"views of two clusters, {one.cluster} and {other.cluster}, never merge")
    ours = dict(one.removed)
    theirs = dict(other.removed)
    merged = _drop_removed(
        MembershipView(
            one.cluster,
            _merge_rows(one.members, other.members, _merge_members),
            _latest({uid: max(ours.get(uid, 0), theirs.get(uid, 0)) for uid in ours | theirs}),
            _merge_rows(one.observations, other.observations, _later),
            _merge_rows(one.seen, other.seen, _later),
            min(one.yields_to, other.yields_to) or max(one.yields_to, other.yields_to),
            max(one.merges, other.merges),
            one.checks_links or other.checks_links,
        )
    )
    return one if merged == one else merged


def is_consistent(view: MembershipView) -> bool:
    """Whether a received view is well-formed: its lists are sorted by uid, have no duplicates, and agree on the members."""
    uids = [member.uid for member in view.members]
    removed = [uid for uid, _ in view.removed]
    observers = [each.uid for each in view.observations]
    seeing = [each.uid for each in view.seen]
    return (
        all(row == sorted(set(row)) for row in (uids, removed, observers, seeing))
        and set(uids).issuperset([*observers, *seeing])
        and set(uids).isdisjoint(removed)
        and all(member.status != MemberStatus.REMOVED for member in view.members)
    )


def digest(view: MembershipView) -> int:
    """Return a hash of the view's members, statuses, reachability and cluster ids. Members agree when it is equal."""
    return _digests(view)[0]


def fingerprint(view: MembershipView) -> int:
    """Return a hash of the members, their reachability, and which view each has seen.

    Gossip sends it first. Two nodes exchange their whole views only if their fingerprints differ.
    """
    return _digests(view)[1]


@lru_cache(maxsize=32)  # few entries, because each keeps a whole view, which may take more than 70 KiB
def _digests(view: MembershipView) -> tuple[int, int]:
    agreed = (view.cluster, view.members, view.observations, view.yields_to)
    return _hash(agreed), _hash((agreed, view.seen))


def _hash(value: object) -> int:
    return int.from_bytes(blake2b(encode_message(value), digest_size=7).digest(), "big")


# --- Reachability, leader and convergence -----------------------------------------------------------------------------


def unreachable_pairs(view: MembershipView) -> tuple[tuple[int, int], ...]:
    """Return sorted pairs of uids ``(observer, subject)``, in which the observer cannot reach the subject.

    Observers that are down are left out. So are subjects that have refuted the report by announcing that they are alive.
    """
    members = {member.uid: member for member in view.members}
    found: list[tuple[int, int]] = []
    for observation in view.observations:
        if members[observation.uid].status < MemberStatus.DOWN:
            for subject, counter in observation.unreachable:
                if subject in members and members[subject].counter <= counter:
                    found.append((observation.uid, subject))
    return tuple(found)


def unreachable_uids(view: MembershipView) -> tuple[int, ...]:
    """The uids of the members that some member cannot reach, sorted."""
    return tuple(sorted({subject for _, subject in unreachable_pairs(view)}))


def broken_links(view: MembershipView) -> list[tuple[Member, Member]]:
    """The pairs of members that report each other as disconnected. Exiting and down members are left out."""
    reports = {(each.uid, other) for each in view.observations for other in each.disconnected}
    live = {member.uid: member for member in view.members if member.status < MemberStatus.EXITING}
    return [
        (live[one], live[other])
        for one, other in sorted(reports)
        if one < other and (other, one) in reports and one in live and other in live
    ]


def leader(view: MembershipView, own_uid: int) -> Member | None:
    """Return the leader: the reachable member with the lowest address among those that are up or leaving.

    If there is no such member, all reachable members that are not down are candidates. None means that there is no
    candidate. ``own_uid`` is the calling node, which always counts as reachable.
    """
    unreachable = unreachable_uids(view)
    candidates = [
        member
        for member in view.members
        if member.status < MemberStatus.DOWN and (member.uid == own_uid or member.uid not in unreachable)
    ]
    return min(candidates, key=lambda member: (member.status not in MUST_AGREE, by_address(member)), default=None)


def informed_uids(view: MembershipView) -> set[int]:
    """The uids of the members that have seen this view."""
    current = digest(view)
    return {each.uid for each in view.seen if each.digest == current}


def converged(view: MembershipView) -> bool:
    """Whether the members agree on ``view``, so that the leader may act on it.

    Each member that is up or leaving must have seen ``view``. Only exiting and down members may be unreachable.
    """
    unreachable = unreachable_uids(view)
    informed = informed_uids(view)
    return all(
        (member.uid in informed or member.status not in MUST_AGREE)
        and (member.uid not in unreachable or member.status in MAY_BE_UNREACHABLE)
        for member in view.members
    )


# --- Merging of rows --------------------------------------------------------------------------------------------------


def _find[R: (Member, Observation, SeenView)](rows: tuple[R, ...], uid: int) -> R | None:
    return next((row for row in rows if row.uid == uid), None)


def _with[R: (Member, Observation, SeenView)](rows: tuple[R, ...], row: R) -> tuple[R, ...]:
    return _merge_rows(rows, (row,), lambda old, new: new)


def _merge_rows[R: (Member, Observation, SeenView)](
    one: tuple[R, ...], other: tuple[R, ...], pick: Callable[[R, R], R]
) -> tuple[R, ...]:
    if one == other:
        return one
    rows = {row.uid: row for row in one}
    for row in other:
        rows[row.uid] = pick(rows[row.uid], row) if row.uid in rows else row
    return tuple(rows[uid] for uid in sorted(rows))


def _later[R: (Member, Observation, SeenView)](one: R, other: R) -> R:
    """The row with the higher version. If a faulty node has used a version twice, all nodes pick the same row."""
    return max(one, other, key=msgspec.structs.astuple)


def _merge_members(one: Member, other: Member) -> Member:
    """Merge two rows of a member. If a faulty node has changed a fixed field, all nodes pick the same row."""
    fixed = max(one, other, key=lambda each: (each.address, each.node_id, each.roles))
    return msgspec.structs.replace(
        fixed,
        status=max(one.status, other.status),
        up_number=min(one.up_number, other.up_number) or max(one.up_number, other.up_number),
        counter=max(one.counter, other.counter),
    )


def _latest(removed: dict[int, int]) -> tuple[tuple[int, int], ...]:
    return tuple(sorted(sorted(removed.items(), key=lambda each: (each[1], each[0]))[-MAX_REMOVED:]))


def _drop_removed(view: MembershipView) -> MembershipView:
    removed = {uid for uid, _ in view.removed}
    if not any(member.uid in removed for member in view.members):
        return view
    return msgspec.structs.replace(
        view,
        members=tuple(each for each in view.members if each.uid not in removed),
        observations=tuple(each for each in view.observations if each.uid not in removed),
        seen=tuple(each for each in view.seen if each.uid not in removed),
    )


# --- The leader -------------------------------------------------------------------------------------------------------


class LeaderActions:
    """Changes the statuses of members, on the node that leads.

    Every member calls `step`, because it has to know the times of earlier changes when it becomes the leader.

    Parameters:
        uid: this node.
        settings: contains the margins of time.
    """

    def __init__(self, uid: int, settings: ClusterSettings) -> None:
        self._uid = uid
        self._settings = settings
        self._since: dict[tuple[int, MemberStatus], float] = {}
        self._not_converged_since = math.inf

    def step(self, now: float, view: MembershipView) -> MembershipView:
        """Return the view after all due changes. It is the same view if this node does not lead or nothing is due."""
        agreed = converged(view)
        since = {(member.uid, member.status): now for member in view.members}
        self._since = {key: self._since.get(key, time) for key, time in since.items()}
        self._not_converged_since = math.inf if agreed else min(self._not_converged_since, now)
        leading = leader(view, self._uid)
        if leading is None or leading.uid != self._uid:
            return view
        if agreed:
            return self._remove(now, self._advance(view))
        if now - self._not_converged_since >= WEAKLY_UP_AFTER:
            return self._set_weakly_up(view)
        return view

    def _advance(self, view: MembershipView) -> MembershipView:
        """Return the view with joining members set to up, and leaving ones to exiting.

        New members get their ``up_number``, which defines their age, in the order of their addresses.
        """
        number = max((member.up_number for member in view.members), default=0)
        for member in sorted(view.members, key=by_address):
            if member.status in (MemberStatus.JOINING, MemberStatus.WEAKLY_UP):
                number += 1
                view = view.with_member(msgspec.structs.replace(member, status=MemberStatus.UP, up_number=number))
            elif member.status == MemberStatus.LEAVING:
                view = view.with_status(member.uid, MemberStatus.EXITING)
        return view

    def _set_weakly_up(self, view: MembershipView) -> MembershipView:
        unreachable = unreachable_uids(view)
        for member in view.members:
            if member.status == MemberStatus.JOINING and member.uid not in unreachable:
                view = view.with_status(member.uid, MemberStatus.WEAKLY_UP)
        return view

    def _remove(self, now: float, view: MembershipView) -> MembershipView:
        removed = [member.uid for member in view.members if self._may_remove(now, view, member)]
        return view.without(removed) if removed else view

    def _may_remove(self, now: float, view: MembershipView, member: Member) -> bool:
        """Whether the leader may remove an exiting or down member now."""
        seconds = now - self._since.get((member.uid, member.status), now)
        # The last status lasts for one step at least, because programs wait for its event.
        if seconds <= 0:
            return False
        if member.status == MemberStatus.EXITING:
            knows = member.uid in informed_uids(view)
            return knows or member.uid in unreachable_uids(view) or seconds >= EXIT_AFTER
        # A down member needs time to stop its shards and singletons, unless another process has its address.
        replaced = any(each.address == member.address and each.uid != member.uid for each in view.members)
        margin = removal_margin(self._settings, len(view.members))
        return member.status == MemberStatus.DOWN and (replaced or seconds >= margin)
