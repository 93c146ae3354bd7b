"""The guard against creeping costs: the Python calls and round trips to the store of each operation stay as recorded."""

import pytest

from tests.tools.bench.call_counts import COMMAND, check_counts, count, recorded

EXTRA_LAYER = """
from casty_trio import ActorSystem

exec('''
def check_arguments(arguments):
    return arguments

def check_reply(reply):
    return reply

async def ask(*arguments):
    return check_reply(await inner(*check_arguments(arguments)))
''', layer := {"__name__": "casty_trio.layer", "inner": ActorSystem.ask})
ActorSystem.ask = layer["ask"]
"""


def test_counts_are_as_recorded() -> None:
    check_counts(count(), recorded())


def test_planted_extra_layer_fails_and_its_functions_are_listed() -> None:
    with pytest.raises(AssertionError, match="local ask: Python calls rose") as failure:
        check_counts(count("local ask", prelude=EXTRA_LAYER), count("local ask"))
    listed = str(failure.value).splitlines()[1:-1]
    assert listed == [f"  layer.{name}: 0 -> 1" for name in ("ask", "check_arguments", "check_reply")]


def test_count_may_rise_by_five_percent_and_no_more() -> None:
    check_counts({"calls": {"f": 105}}, {"calls": {"f": 100}})
    with pytest.raises(AssertionError, match="calls rose from 100 to 106"):
        check_counts({"calls": {"f": 106}}, {"calls": {"f": 100}})


def test_first_round_trip_of_an_operation_fails() -> None:
    with pytest.raises(AssertionError, match="read: 0 -> 1"):
        check_counts({"round trips": {"read": 1}}, {"round trips": {}})


def test_count_far_below_the_record_asks_for_a_new_record() -> None:
    with pytest.raises(AssertionError, match=f"(?s)calls fell from 100 to 89.*{COMMAND}"):
        check_counts({"calls": {"f": 89}}, {"calls": {"f": 100}})
