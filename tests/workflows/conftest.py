"""The fixture that most tests of workflows use."""

import pytest
from trio.testing import MockClock

from casty_trio.testing import TestSystem
from tests.workflows.jobs import Office, Plan


@pytest.fixture
def office(autojump_clock: MockClock, entity_system: TestSystem) -> Office:
    return Office(entity_system, Plan())
