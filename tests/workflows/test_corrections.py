"""A developer makes a mistake in a workflow or a job, and corrects it."""

from functools import wraps
from socket import socket

import pytest

from casty_trio import Workflow, job
from casty_trio.errors import UnsupportedTypeError, WorkflowPausedError
from casty_trio.testing import ActorFailures, TestSystem

pytestmark = pytest.mark.anyio


class Broken(Workflow[None, str], name="Order"):
    async def run(self, _: None) -> str:
        raise NameError("price")


class Corrected(Workflow[None, str], name="Order"):
    async def run(self, _: None) -> str:
        return "receipt"


async def test_new_node_tries_a_workflow_before_it_reports_an_old_pause(actor_failures: ActorFailures) -> None:
    """F7."""
    actor_failures.allow(WorkflowPausedError)
    async with TestSystem() as old:
        old.serve(Broken)
        await old.workflow(Broken, "1").start()
        await old.advance(60)

    async with TestSystem(store=old.store) as new:
        await new.advance(60)  # as if it loaded a model first
        new.serve(Corrected)
        assert await new.workflow(Corrected, "1").result() == "receipt"


async def test_refusal_of_a_parameter_names_the_annotation_for_one_that_a_decorator_fills() -> None:
    def send(connection: socket | None = None) -> None: ...

    @job
    @wraps(send)
    def with_connection() -> None:
        with socket() as connection:
            send(connection)

    async with TestSystem() as system:
        with pytest.raises(UnsupportedTypeError, match="a decorator supplies it to the job, annotate that parameter with"):
            system.serve(with_connection)
