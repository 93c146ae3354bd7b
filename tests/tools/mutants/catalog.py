"""All mutants of the table."""

from tests.tools.mutants.table import (
    actors,
    clients,
    cluster,
    durable_state,
    entities,
    jobs,
    monitoring,
    sharding,
    shared_data,
    wire,
    workflows,
)

MUTANTS = [
    *actors.MUTANTS,
    *clients.MUTANTS,
    *cluster.MUTANTS,
    *durable_state.MUTANTS,
    *entities.MUTANTS,
    *jobs.MUTANTS,
    *monitoring.MUTANTS,
    *sharding.MUTANTS,
    *shared_data.MUTANTS,
    *wire.MUTANTS,
    *workflows.MUTANTS,
]
