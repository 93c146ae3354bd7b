"""Leases of a real Kubernetes API server that operators create, edit and delete. test_leases.py has the common cases."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import anyio
import pytest

from casty_trio import leases
from casty_trio._wire.discovery.kubernetes import ApiResponse, KubernetesApi
from tests.helpers.kubernetes import NEEDS_KUBERNETES, Namespace

pytestmark = [pytest.mark.anyio, *NEEDS_KUBERNETES]

LEASE = "leases/billing"


@pytest.fixture
def namespace(tmp_path: Path) -> Namespace:
    namespace = Namespace(tmp_path)
    namespace.allow_leases()
    return namespace


def lease_in(namespace: Namespace, ttl: float = 1.0) -> leases.KubernetesLease:
    return leases.KubernetesLease("billing", ttl=ttl, **namespace.options)


async def take_over(namespace: Namespace, holder: str) -> None:
    with anyio.fail_after(15):
        while not await lease_in(namespace).acquire(holder):  # noqa: ASYNC110 - only the server knows when it expires
            await anyio.sleep(0.2)


def before_writes(monkeypatch: pytest.MonkeyPatch, interfere: Callable[[], object]) -> None:
    """Call a function between each read of a lease and its update."""
    call = KubernetesApi.call

    async def call_later(api: KubernetesApi, method: str, path: str, body: object = None) -> ApiResponse:
        if method == "PUT" and "dryRun" not in path:
            interfere()
        return await call(api, method, path, body)

    monkeypatch.setattr(KubernetesApi, "call", call_later)


async def test_lease_that_was_created_beforehand_needs_no_right_to_create(namespace: Namespace) -> None:
    namespace.allow_only("coordination.k8s.io", "leases", ["get", "update"], resourceNames=["billing"])
    with pytest.raises(
        OSError, match=r'returned 403 for the lease billing: .* cannot create resource "leases" in API group'
    ):
        await lease_in(namespace).acquire("crashed")
    namespace.call("POST", "leases", {"metadata": {"name": "billing"}})
    assert await lease_in(namespace).acquire("crashed")
    await take_over(namespace, "next")
    await lease_in(namespace).release("next")
    assert await lease_in(namespace).acquire("last")


@pytest.mark.parametrize(
    "edit",
    [
        {"metadata": {"managedFields": [{}]}},
        {"spec": {"renewTime": None}},
        {"spec": {"renewTime": "2999-01-01T00:00:00.000000Z"}},
        {"spec": {"leaseDurationSeconds": None}},
    ],
    ids=["no managedFields", "no time", "time in the future", "no duration"],
)
async def test_edited_lease_stays_with_its_holder_until_it_expires(namespace: Namespace, edit: dict[str, Any]) -> None:
    started = anyio.current_time()
    assert await lease_in(namespace).acquire("crashed")
    namespace.call("PATCH", LEASE, edit)
    await take_over(namespace, "next")
    assert anyio.current_time() - started > 1


async def test_lease_expires_although_a_tool_keeps_changing_its_labels(namespace: Namespace) -> None:
    assert await lease_in(namespace).acquire("crashed")
    label = ""
    with anyio.fail_after(15):
        while not await lease_in(namespace).acquire("next"):
            label = str(anyio.current_time())
            namespace.call("PATCH", LEASE, {"metadata": {"labels": {"seen": label}}})
            await anyio.sleep(0.2)
    assert namespace.call("GET", LEASE)["metadata"]["labels"] == {"seen": label}


@pytest.mark.parametrize("skew", [-3_600, 3_600])
async def test_clocks_of_the_pods_do_not_matter(namespace: Namespace, skew: float, monkeypatch: pytest.MonkeyPatch) -> None:
    env = namespace.options["env"]
    now = env.wall_time()
    monkeypatch.setattr(env, "wall_time", lambda: now + skew)
    assert await lease_in(namespace, 60).acquire("holder")
    monkeypatch.setattr(env, "wall_time", lambda: now - skew)
    assert not await lease_in(namespace, 60).acquire("other")


async def test_holder_creates_a_lease_again_that_is_deleted_during_a_renewal(
    namespace: Namespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert await lease_in(namespace, 60).acquire("holder")
    before_writes(monkeypatch, lambda: namespace.call("DELETE", LEASE))
    assert await lease_in(namespace, 60).acquire("holder")
    assert not await lease_in(namespace).acquire("other")


async def test_release_of_a_deleted_lease_creates_none(namespace: Namespace, monkeypatch: pytest.MonkeyPatch) -> None:
    assert await lease_in(namespace).acquire("holder")
    before_writes(monkeypatch, lambda: namespace.call("DELETE", LEASE))
    await lease_in(namespace).release("holder")
    assert namespace.call("GET", "leases")["items"] == []


async def test_attempts_to_write_a_lease_are_limited(namespace: Namespace, monkeypatch: pytest.MonkeyPatch) -> None:
    assert await lease_in(namespace).acquire("holder")
    monkeypatch.setattr("casty_trio._cluster.leases.MAX_ATTEMPTS", 3)
    before_writes(
        monkeypatch, lambda: namespace.call("PATCH", LEASE, {"metadata": {"labels": {"at": str(anyio.current_time())}}})
    )
    with pytest.raises(OSError, match="the lease billing has changed during each of 3 attempts"):
        await lease_in(namespace).acquire("holder")


async def test_refusals_of_the_api_are_errors_with_their_reason(namespace: Namespace) -> None:
    with pytest.raises(OSError, match=r"returned 422 for the lease Billing: .* lower case"):
        await leases.KubernetesLease("Billing", **namespace.options).acquire("holder")
    (namespace.folder / "token").write_text("expired")
    with pytest.raises(OSError, match="the API returned 401 for the lease billing: Unauthorized"):
        await lease_in(namespace).acquire("holder")


@pytest.mark.parametrize(("allowed", "missing"), [("update", "create"), ("create", "update")])
async def test_release_by_a_stranger_shows_a_missing_right(namespace: Namespace, allowed: str, missing: str) -> None:
    """`KeepLease` tests its lease in this way when a node starts."""
    namespace.allow_only("coordination.k8s.io", "leases", ["get", allowed])
    with pytest.raises(OSError, match=f'returned 403 .* cannot {missing} resource "leases"'):
        await lease_in(namespace).release("stranger")


async def test_release_by_a_stranger_shows_an_invalid_name(namespace: Namespace) -> None:
    with pytest.raises(OSError, match="returned 422 for the lease shop_majority"):
        await leases.KubernetesLease("shop_majority", **namespace.options).release("stranger")


async def test_release_by_a_stranger_writes_nothing(namespace: Namespace) -> None:
    await lease_in(namespace).release("stranger")
    assert namespace.call("GET", "leases")["items"] == []
    assert await lease_in(namespace).acquire("holder")
    before = namespace.call("GET", LEASE)
    await lease_in(namespace).release("stranger")
    assert namespace.call("GET", LEASE) == before
