"""The fixture that the tests of workers use."""

import pytest
from trio.testing import MockClock

from casty_trio.errors import WorkflowPausedError
from casty_trio.testing import ActorFailures, TestSystem


@pytest.fixture
def node(autojump_clock: MockClock, entity_system: TestSystem, actor_failures: ActorFailures) -> TestSystem:
    actor_failures.allow(WorkflowPausedError)
    return entity_system
