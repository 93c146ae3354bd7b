"""A record of the calls of a store."""

from casty_trio import ActorSystem
from casty_trio._durable.engine.service import PersistenceService
from casty_trio._durable.engine.store_calls import StoreCalls
from tests.helpers.internals import runtime_of


def store_calls(system: ActorSystem) -> StoreCalls:
    actors = runtime_of(system).persistence
    assert isinstance(actors, PersistenceService)
    return actors.calls
