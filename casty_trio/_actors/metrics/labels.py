"""Chooses the label under which a top-level actor is counted.

Everybody who reaches ``/metrics`` can read the labels. The name of an actor may be that of a customer, whereas the keys of
services and the names of classes are a part of the program.
"""

import re
from typing import Any, Final

from casty_trio._actors.behaviors.behavior import Broadcasted, ObjectBehavior, Pool, Wrapper
from casty_trio._base.interfaces.context import Behavior

GENERATED_END: Final = re.compile(r"(?<=[\W_])[A-Za-z]*\d.*|(?<=[A-Za-z]{3})\d+$")
"""Matches the end of a key that contains an id, as in ``room-17`` or ``room17``, but nothing of ``s3-uploads``."""


def label_of(behavior: Behavior[Any]) -> str:
    """Return the key of a service, or else the name of an `Actor` class. Other behaviours have no label: it is empty."""
    if isinstance(behavior, Wrapper) and behavior.added.services:
        # With one key for each room or tenant, the labels would show their ids, and use up the limited number of meters.
        return GENERATED_END.sub("*", behavior.added.services[0].name)
    if isinstance(behavior, Wrapper | Broadcasted):
        return label_of(behavior.behavior)
    if isinstance(behavior, Pool):
        return label_of(behavior.worker)
    return behavior.cls.__name__ if isinstance(behavior, ObjectBehavior) else ""
