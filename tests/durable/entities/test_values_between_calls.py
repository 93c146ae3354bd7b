"""Defaults of parameters, resources and old states outlive a call. No change through them is lost or shared silently."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import anyio
import pytest

from casty_trio import Entity, Workflow, resource, step
from casty_trio.errors import ActorFailedError
from casty_trio.testing import TestSystem

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


@dataclass
class Members:
    names: list[str] = field(default_factory=list)


NOBODY = Members()


class Team(Entity[Members]):
    @resource
    async def prices(self) -> AsyncIterator[dict[str, int]]:
        self.token = "first"
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._renew_token)
            yield {}
            tasks.cancel_scope.cancel()

    async def _renew_token(self) -> None:
        await anyio.sleep(5)
        self.token = "second"

    async def read_token(self) -> str:
        return self.token

    async def assign(self, name: str) -> None:
        setattr(self, name, {})

    async def found(self, members: Members = NOBODY) -> list[str]:
        self.state = members
        self.state.names.append(self.ctx.id)
        return self.state.names

    async def start_again(self) -> None:
        names = self.state.names
        self.ctx.delete()
        names.append("founder")


class Mail(Workflow[str, list[str]]):
    @step
    async def address(self, name: str, copies: list[str] = []) -> list[str]:  # noqa: B006 - programs do this
        copies.append(name)
        return copies

    async def run(self, name: str) -> list[str]:
        return await self.address(name)


@pytest.fixture
async def system(autojump_clock: object) -> AsyncIterator[TestSystem]:
    async with TestSystem() as running:
        running.serve(Team)
        yield running


async def test_entities_do_not_share_the_default_of_a_parameter(system: TestSystem) -> None:
    await system.entity(Team, "ann").found()
    assert await system.entity(Team, "bob").found() == ["bob"]


async def test_steps_do_not_share_the_default_of_a_parameter(system: TestSystem) -> None:
    system.serve(Mail)
    for name in ("ann", "bob"):
        await system.workflow(Mail, name).start(name)
        assert await system.workflow(Mail, name).result() == [name]


async def test_change_of_a_deleted_state_through_a_variable_is_refused(system: TestSystem) -> None:
    with pytest.raises(ActorFailedError, match="assign a new state"):
        await system.entity(Team, "ann").start_again()


async def test_method_sees_an_attribute_that_a_resource_has_renewed(system: TestSystem) -> None:
    team = system.entity(Team, "ann")
    assert await team.read_token() == "first"
    await anyio.sleep(6)
    assert await team.read_token() == "second"


@pytest.mark.parametrize("name", ["prices", "token"])
async def test_method_that_replaces_a_value_of_a_resource_fails(system: TestSystem, name: str) -> None:
    with pytest.raises(ActorFailedError, match=rf"self\.{name}, which belongs to a @resource"):
        await system.entity(Team, "ann").assign(name)
