"""When a step has to wait for the store to confirm its node. Simulated clusters reach these cases only in rare seeds."""

from unittest.mock import AsyncMock, Mock

import pytest

from casty_trio._base.event_loop import current_time
from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._workflows.worker.exchange.ownership_guard import CONFIRMED_FOR, OwnershipGuard

pytestmark = pytest.mark.anyio

ME, OTHER, NEW = (Member(uid, f"node-{uid}", 25520, f"node-{uid}", (), MemberStatus.UP) for uid in (1, 2, 3))
OTHER_DOWN = Member(OTHER.uid, *OTHER.address, OTHER.node_id, (), MemberStatus.DOWN)


@pytest.mark.parametrize(
    ("before", "now", "suffices"),
    [
        pytest.param([], [], False, id="alone"),
        pytest.param([], [NEW], False, id="a member has joined"),
        pytest.param([OTHER], [NEW], False, id="the other member was replaced"),
        pytest.param([OTHER], [OTHER_DOWN], False, id="the other member is down"),
        pytest.param([OTHER], [OTHER, NEW], True, id="the other member has stayed"),
    ],
)
async def test_old_exchange_suffices_only_with_heartbeats_ever_since(
    before: list[Member], now: list[Member], suffices: bool
) -> None:
    """F1."""
    cluster = Mock(members=(ME, *now), runtime=Mock(uid=ME.uid), is_unconfirmed=lambda: False)
    runs = AsyncMock()
    check = OwnershipGuard(cluster, runs)
    check.confirmed_at = current_time() - 2 * CONFIRMED_FOR
    check.confirmed_with = (ME, *before)
    await check.wait_confirmed()
    (may_start,) = runs.wait_until.call_args.args
    assert may_start() is suffices
    check.confirmed_at = current_time()
    assert may_start()
