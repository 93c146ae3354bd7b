"""The error of an ask that has timed out."""

from casty_trio._wire.transport.timeout_reason import timeout_error


def test_timeout_without_a_known_delay_names_no_reason() -> None:
    error = timeout_error("no reply", None)
    assert (str(error), error.node, error.waited_for) == ("no reply", None, None)
