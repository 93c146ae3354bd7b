"""Wrappers of behaviours, which `spawn` separates from the behaviour (L8)."""

from casty_trio._actors.behaviors.behavior import NO_WRAPPERS, Behaviors, collect_wrappers
from casty_trio._base.interfaces.context import Behavior


def test_behaviour_without_wrappers_is_returned_unchanged() -> None:
    behavior: Behavior[str] = Behaviors.ignore()
    assert collect_wrappers(behavior) == (behavior, NO_WRAPPERS)
