"""The fixture that most tests of workflows use."""

import pytest
from trio.testing import MockClock

from casty_trio.errors import WorkflowPausedError
from casty_trio.testing import ActorFailures, TestSystem
from tests.workflows.office import Office, Plan


@pytest.fixture
def office(autojump_clock: MockClock, entity_system: TestSystem, actor_failures: ActorFailures) -> Office:
    actor_failures.allow(WorkflowPausedError)  # `Office.result` raises it
    return Office(entity_system, Plan())
