"""Values from JSON."""

import pytest

from casty_trio._base.refs.ref import ActorRef
from casty_trio._wire.serialization.json_values import from_json


def test_ref_cannot_be_made_from_json() -> None:
    with pytest.raises(ValueError, match="Expected `ActorRef`, got `str`"):
        from_json("/user/a", ActorRef[int])
