"""The conversion of the results of an agent's steps."""

from dataclasses import dataclass

from pydantic_ai import CustomEvent

from casty_trio.pydantic_ai._codec import CODEC


def test_event_keeps_a_class_that_is_defined_after_the_first_conversion() -> None:
    CODEC.load(list[CustomEvent], [])

    @dataclass(kw_only=True)
    class Progress(CustomEvent, name="late_progress"):
        percent: int

    events = [Progress(percent=50)]
    assert CODEC.load(list[CustomEvent], CODEC.dump(list[CustomEvent], events)) == events
