"""A node refuses workflows if a library does not behave as their loop expects."""

import pytest

from casty_trio._base.event_loop.worker_threads import monitor_worker_threads
from casty_trio.errors import UsageError
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import only_on_asyncio
from tests.workflows.office import Job, Plan

pytestmark = pytest.mark.anyio


async def test_library_that_behaves_differently_is_refused(entity_system: TestSystem) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("anyio._backends._asyncio.CancelScope.cancel", lambda *_: None)
        with pytest.raises(UsageError, match=r"has seen .* instead of .* anyio \d"):
            entity_system.serve(Job, Plan())


async def test_library_that_lacks_a_function_is_refused(entity_system: TestSystem) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("anyio.current_effective_deadline", None)
        with pytest.raises(UsageError, match="workflows cannot run in this process"):
            entity_system.serve(Job, Plan())


async def test_process_without_a_free_id_of_sys_monitoring_is_refused(entity_system: TestSystem) -> None:
    """F19: its retries could not wait for the threads of a step."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("casty_trio._workflows.service.monitor_worker_threads", monitor_worker_threads.__wrapped__)
        patch.setattr("sys.monitoring.get_tool", lambda _: "profiler")
        with pytest.raises(UsageError, match=r"sys\.monitoring.*profiler"):
            entity_system.serve(Job, Plan())


@only_on_asyncio
async def test_node_on_asyncio_needs_no_private_name_of_trio(entity_system: TestSystem) -> None:
    with pytest.MonkeyPatch.context() as patch:
        # Trio itself needs its variable, so the test removes our only access to it.
        patch.delattr("casty_trio._base.event_loop.trio_loop.thread_state")
        entity_system.serve(Job, Plan())
