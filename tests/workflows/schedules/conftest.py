"""Nothing in schedules depends on the event loop, so only a few of their tests also run on asyncio."""

import pytest


@pytest.fixture
def loop_name() -> str:
    return "trio"
