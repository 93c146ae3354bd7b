"""The public exceptions."""

import pickle

import pytest

from casty_trio._base.errors import BroadcastAskTimeoutError, HandshakeTimeoutError
from casty_trio.errors import ActorStoppedError, HandshakeError, StepFailedError
from tests.helpers.fault_plans.observer import InvariantError

ERRORS: list[Exception] = [
    BroadcastAskTimeoutError("no reply of n2", {"n1": 1}, {"n2": ActorStoppedError("it has stopped")}),
    HandshakeError("busy", "try later", by_peer=True),
    HandshakeTimeoutError("timeout", "it took more than 5 s"),
    InvariantError("C5 no wrong downing", "n1", 12.5, "n2 is down"),
    StepFailedError("Checkout.charge", 5, "ConnectionError: no route"),
]


@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
def test_errors_with_attributes_can_be_pickled(error: Exception) -> None:
    """Otherwise they break a process pool."""
    copied = pickle.loads(pickle.dumps(error))  # noqa: S301 - its own bytes
    assert type(copied) is type(error)
    assert str(copied) == str(error)
    assert repr(vars(copied)) == repr(vars(error))
