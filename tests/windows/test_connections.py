"""Tests of real sockets from other folders. On Windows, both event loops use other system calls for them."""

# ruff: noqa: F401 - pytest collects the imported tests and fixtures

from pathlib import Path

import pytest

from tests.base.test_tcp import (
    test_bytes_before_the_end_arrive_in_the_requested_sizes,
    test_cancelled_calls_neither_send_nor_lose_bytes,
    test_close_ends_a_receive_and_a_send_that_wait,
    test_peer_has_to_wait_until_its_bytes_are_received,
    test_sends_that_wait_for_room_arrive_whole_and_in_order,
    test_stream_knows_both_addresses_and_does_not_delay_small_writes,
    test_stream_still_sends_after_the_end_of_its_input,
)
from tests.wire.transport.test_real_sockets import (
    options,
    test_concurrent_calls_of_all_sizes_get_their_replies,
    test_tells_just_before_the_goodbye_of_a_client_arrive,
)

pytestmark = pytest.mark.anyio


@pytest.fixture(autouse=True)
def on_windows_drive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Under Wine, the repository is on a drive that has the ``/dev/fd`` of Linux, where a node would read its key."""
    monkeypatch.chdir(tmp_path)
