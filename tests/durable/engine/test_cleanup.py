"""Deletions leave nothing behind, and the nodes remove the rows that nobody needs (D14, D15)."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

import anyio
import pytest
import trio

from casty_trio import ActorSystem, Behavior, Behaviors, ClusteredActorSystem, PersistedEvent
from casty_trio._durable.engine import expiry as reply_and_row_cleanup
from casty_trio._monitoring.problem_detection import find_problems
from casty_trio._stores.records import StateClaim, StateCommit, StoredMessage
from casty_trio._stores.state_store import MAX_ATTEMPTS
from casty_trio._stores.system_records import PROJECTIONS
from casty_trio._wire.serialization.stored.state_codec import encode
from casty_trio.actors import Env
from casty_trio.errors import OutcomeUnknownError
from casty_trio.settings import EntitySettings
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.durable.engine.accounts import FaultyStore
from tests.durable.engine.notes import Do, Notes, ask, with_events, with_state
from tests.helpers.long_cases import long_after
from tests.sim.shop import make_client, make_node

KEEP = 60
SETTINGS = EntitySettings(keep_deleted=KEEP)
REMOVED = 3 * KEEP
"""Seconds after which an empty row is surely gone."""

Way: TypeAlias = Literal["handler", "operator"]


Person: TypeAlias = Callable[..., Behavior[Do]]

both_sorts = pytest.mark.parametrize("person", [with_state, with_events])
both_ways = pytest.mark.parametrize("way", ["handler", "operator"])


def tables(store: MemoryStore) -> dict[str, list[Any]]:
    """All rows of all tables."""
    execute = store._database.connection.execute
    names = execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
    return {name: execute(f"SELECT * FROM {name}").fetchall() for (name,) in names}


def rows_of(store: MemoryStore, kind: str) -> list[str]:
    """The ids in the table of actors."""
    return [row[1] for row in tables(store)["casty_entity"] if row[0] == kind]


@dataclass
class Office:
    """A node with the sharded type "person". The store keeps the replies to its client."""

    store: MemoryStore
    node: ClusteredActorSystem
    client: Any

    async def do(self, entity_id: str, *commands: str) -> Notes:
        ref = self.client.entity_ref("person", entity_id)
        notes: Notes = await self.client.ask(ref, lambda reply_to: Do(commands, reply_to))
        return tuple(notes)

    async def delete(self, way: Way, entity_id: str) -> None:
        """Delete everything about an entity, and wait as long as its caller would."""
        if way == "handler":
            await self.do(entity_id, "erase")
            return
        assert await self.store.delete("person", entity_id)
        with trio.fail_after(1.1):
            while await self.store.deletions(1):  # noqa: ASYNC110 - as the command does
                await trio.sleep(0.01)

    async def remembered(self) -> list[str]:
        return (await self.store.running("person/running", [0], 1))[0]


@asynccontextmanager
async def open_office(sim: Simulation, person: Person, store: MemoryStore, **options: Any) -> AsyncGenerator[Office]:
    def entity(entity_id: str) -> Behavior[Do]:
        return person()

    async with make_node(sim, store=store, settings=SETTINGS) as node:
        node.spawn(Behaviors.sharded(entity, num_shards=3, **options), "person")
        async with make_client(sim) as client:
            yield Office(store, node, client)


def in_office(person: Person, program: Callable[[Office], Awaitable[None]], **options: Any) -> None:
    async def scenario(sim: Simulation) -> None:
        async with open_office(sim, person, MemoryStore(), **options) as office:
            await program(office)

    simulate(scenario, 1)


# --- Deleting everything ----------------------------------------------------------------------------------------------


@both_sorts
@both_ways
def test_deletion_leaves_nothing_about_a_person(person: Person, way: Way) -> None:
    """D14."""

    async def scenario(sim: Simulation) -> None:
        store, claim = MemoryStore(), StateClaim("person", "ann", 1)
        await store.claim([claim])
        await store.commit([StateCommit(claim, 0, 1, messages=(StoredMessage("person", "ann", encode("secret")),))])
        await store.record_attempts(claim, 1, MAX_ATTEMPTS + 1)  # sets the message aside
        async with open_office(sim, person, store, remember_entities=True, stop_message=Do(("note secret",))) as office:
            for number in range(3):
                await office.do("ann", f"note secret {number}", "timer 1000")
            await office.do("bob", "note other")
            if way == "handler":
                office.node.entity_ref("person", "ann").tell(Do(("erase",)))  # a reply would contain the state
            else:
                await office.delete(way, "ann")
            await trio.sleep(1)
            await store.forget_replies(-1)  # as the nodes do after ten minutes
            assert "secret" not in str(tables(store))
            assert await store.list_messages(None, 0, 10) == []
            assert await office.remembered() == ["bob"]
            assert await office.do("bob") == ("other",)

    simulate(scenario, 1)


@both_sorts
def test_entity_that_is_deleted_during_its_passivation_gets_no_stop_message(person: Person) -> None:
    """D14."""

    async def program(office: Office) -> None:
        await office.do("ann", "note secret")
        await office.do("ann", "passivate", "erase")
        await trio.sleep(1)
        assert await office.do("ann") == ()

    in_office(person, program, stop_message=Do(("note stopped", "passivate")))


def test_projection_gets_the_events_of_entities_that_delete_themselves() -> None:
    """D12, D14."""

    async def program(office: Office) -> None:
        seen: list[str] = []
        office.node.spawn(Behaviors.projection(lambda stored: seen.append(stored.event), str), "notes")
        await trio.sleep(5)
        for note in "abc":
            await office.do("ann", f"note {note}")
            await office.do("ann", "erase")
        await office.do("ann", "note d")
        await trio.sleep(60)
        assert seen == ["a", "b", "c", "d"]
        assert [each.event async for each in office.node.persisted_events(str, follow=False)] == ["d"]

    in_office(with_events, program)


def test_projection_that_is_reset_gets_no_history_without_its_start() -> None:
    """D14: the first history is erased, although the projection is stuck in the second one."""

    async def program(office: Office) -> None:
        seen: list[str] = []

        async def handle(stored: PersistedEvent[str]) -> None:
            seen.append(stored.event)
            if stored.event == "closed":
                await trio.sleep_forever()

        office.node.spawn(Behaviors.projection(handle, str, on_reset=seen.clear), "notes")
        await trio.sleep(5)
        for command in ("note earlier", "erase", "note opened", "note closed", "erase"):
            await office.do("ann", command)
        await trio.sleep(60)
        await office.node.reset_projection("notes")
        await trio.sleep(5)
        assert seen == ["opened", "closed"]

    in_office(with_events, program)


def test_renamed_projection_is_a_problem_until_it_is_removed(caplog: pytest.LogCaptureFixture) -> None:
    """D14."""

    async def problems(node: ClusteredActorSystem, after: float) -> list[tuple[str, bool]]:
        await trio.sleep(after)
        found = find_problems(await node.inspector.cluster(), await node.inspector.top())
        return [(each.subject, "--remove" in each.text) for each in found]

    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        async with open_office(sim, with_events, store) as office:
            office.node.spawn(Behaviors.projection(lambda _: None, str, tag="rare"), "old")
            await trio.sleep(5)
        async with open_office(sim, with_events, store) as office:
            office.node.spawn(Behaviors.projection(lambda _: None, str, tag="rare"), "new")
            await office.do("ann", "note secret")
            await office.do("ann", "erase")
            assert await problems(office.node, after=60) == []
            assert await problems(office.node, after=640) == [("old", True)]
            await store.delete(PROJECTIONS, "old")
            assert await problems(office.node, after=60) == []
            assert await store.events(None, 0, 1) == []

    simulate(scenario, 1)
    assert caplog.text.count("the projection 'old' is behind") == 1


@both_sorts
@both_ways
def test_running_entity_forgets_immediately(person: Person, way: Way) -> None:
    """D14."""

    async def program(office: Office) -> None:
        await office.do("ann", "note old")
        await office.delete(way, "ann")
        assert await office.do("ann") == ()
        await office.do("ann", "note new")
        await trio.sleep(5)
        assert await office.do("ann") == ("new",)
        assert await office.remembered() == ["ann"]

    in_office(person, program, remember_entities=True)


@pytest.mark.parametrize("seed", [1, 2])
def test_owners_in_a_cluster_forget_and_their_successors_confirm_after_a_crash(seed: int) -> None:
    """D14."""
    ids = [f"p{number}" for number in range(12)]

    def entity(entity_id: str) -> Behavior[Do]:
        return with_events()

    async def scenario(sim: Simulation) -> None:
        store, nodes = MemoryStore(), list[ClusteredActorSystem]()

        async def run_node(env: Env, name: str) -> None:
            async with ClusteredActorSystem("shop", name, 25520, name, env=env, store=store) as node:
                node.spawn(Behaviors.sharded(entity, num_shards=6, remember_entities=True), "person")
                nodes.append(node)
                await trio.sleep_forever()

        async with trio.open_nursery() as nursery:
            for name in ("n1", "n2", "n3"):
                nursery.start_soon(sim.host(name).run, run_node)
                await trio.sleep(5)
            for entity_id in ids:
                await ask(nodes[0], nodes[0].entity_ref("person", entity_id), "note old", "timer 25")
            sim.host("n3").crash()
            for entity_id in ids:
                await store.delete("person", entity_id)
            await trio.sleep(30)
            assert await store.deletions(1) == []
            assert await store.running("person/running", [0], 1) == [[]]
            assert [await ask(nodes[0], nodes[0].entity_ref("person", each)) for each in ids] == [()] * len(ids)
            nursery.cancel_scope.cancel()

    simulate(scenario, seed, quiet=True)


@both_sorts
@pytest.mark.parametrize("is_singleton", [False, True])
def test_actor_that_is_no_entity_continues_with_its_initial_state(person: Person, is_singleton: bool) -> None:
    """D14."""

    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        async with make_node(sim, store=store) as node:
            ref = node.spawn(Behaviors.singleton(person("main")) if is_singleton else person("main"), "main")
            await ask(node, ref, "note old", "timer 10")
            await store.delete("", "main")
            await trio.sleep(1.1)
            assert await store.deletions(1) == []
            assert await ask(node, ref, "note new") == ()
            await trio.sleep(20)
            assert await ask(node, ref) == ("new",)

    simulate(scenario, 1)


def test_only_the_owner_confirms_a_deletion() -> None:
    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        await store.claim([claim := StateClaim("", "elsewhere", 1)])
        await store.commit([StateCommit(claim, 1, 1, b"state", 1)])
        async with open_office(sim, with_state, store):
            await store.delete("", "elsewhere")
            await trio.sleep(10)
            assert [each.entity_id for each in await store.deletions(10)] == ["elsewhere"]
            await trio.sleep(REMOVED)
            assert await store.deletions(10) == []

    simulate(scenario, 1)


def test_deletion_is_confirmed_if_the_actor_has_stopped_at_a_refused_change() -> None:
    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        async with ActorSystem(env=sim.env("n1"), store=store) as system:
            ref = system.spawn(with_state("main"))
            await ask(system, ref, "note old")
            await store.delete("", "main")
            with pytest.raises(OutcomeUnknownError):
                await ask(system, ref, "note late")
            await trio.sleep(1.1)
            assert await store.deletions(1) == []

    simulate(scenario, 1, quiet=True)


def test_entity_that_has_a_new_state_before_the_notice_stays_remembered() -> None:
    async def program(office: Office) -> None:
        await office.do("ann", "note old")
        await office.store.delete("person", "ann")
        await office.do("ann", "note new")  # it is refused, and the client repeats it
        await trio.sleep(5)
        assert await office.remembered() == ["ann"]
        assert await office.do("ann") == ("new",)

    in_office(with_state, program, remember_entities=True)


@pytest.mark.parametrize("way", ["delete", "erase", "operator"])
def test_no_timer_fires_on_a_deleted_entity(way: str) -> None:
    """D14: an entity that starts again reads only its next timers, so it does not know the names of the others."""

    async def program(office: Office) -> None:
        await office.do("ann", "note old", *(f"timer {30 + second}" for second in range(350)), "passivate")
        await trio.sleep(5)
        assert await office.do("ann") == ("old",)
        await (office.delete("operator", "ann") if way == "operator" else office.do("ann", way))
        await trio.sleep(400)
        assert await office.do("ann") == ()

    in_office(with_state, program)


@pytest.mark.parametrize("command", ["delete", "erase"])
def test_timer_of_the_deleting_handler_fires(command: str) -> None:
    async def program(office: Office) -> None:
        await office.do("ann", "note old", "timer 5")
        await office.do("ann", "timer 10", command)
        await trio.sleep(20)
        assert await office.do("ann") == ("fired",)

    in_office(with_state, program)


@both_sorts
def test_stored_messages_after_the_deleting_one_take_effect(person: Person) -> None:
    """D8: more than the entity reads in one query."""

    async def program(office: Office) -> None:
        notes = tuple(map(str, range(150)))
        await office.do("bob", "tell ann:note old", "tell ann:erase", *(f"tell ann:note {note}" for note in notes))
        await trio.sleep(5)
        assert await office.do("ann") == notes
        assert "old" not in str(tables(office.store)["casty_event"])
        assert "ann" in await office.remembered()

    in_office(person, program, remember_entities=True)


def test_changes_that_wait_for_one_commit_are_erased_in_their_order() -> None:
    async def scenario(sim: Simulation) -> None:
        store = FaultyStore()
        async with ActorSystem(env=sim.env("n1"), store=store) as system:
            ref = system.spawn(with_events("main"))
            await ask(system, ref)
            store.open_gate = anyio.Event()
            for command in ("note a", "note b", "timer 5", "erase", "note c", "erase", "note d"):
                ref.tell(Do((command,)))
            await trio.sleep(1)
            store.open_gate.set()
            await trio.sleep(10)
            assert await ask(system, ref) == ("d",)
            assert [each.event async for each in system.persisted_events(str, follow=False)] == ["d"]

    simulate(scenario, 1)


# --- Removal of rows --------------------------------------------------------------------------------------------------


def test_row_of_a_deleted_entity_keeps_out_previous_owners_until_it_is_removed() -> None:
    """D15."""

    async def program(office: Office) -> None:
        await office.do("ann", "note old")
        await office.do("ann", "delete")
        await trio.sleep(KEEP - 1)
        previous_owner = StateClaim("person", "ann", 1, tables(office.store)["casty_entity"][0][2])
        assert await office.store.claim([previous_owner]) == [None]
        await trio.sleep(REMOVED)
        assert rows_of(office.store, "person") == []

    in_office(with_state, program)


def test_rows_with_a_state_or_events_stay() -> None:
    async def program(office: Office) -> None:
        for entity_id in ("alive", "history"):
            await office.do(entity_id, "note old")
        await office.do("history", "delete")
        await office.do("forwards", "tell alive:note told")
        await office.store.claim([StateClaim("person", "crashed", 1)])
        await trio.sleep(REMOVED)
        assert rows_of(office.store, "person") == ["alive", "history"]
        assert await office.do("alive") == ("old", "told")

    in_office(with_events, program)


@both_sorts
@pytest.mark.parametrize("first", ["ask", "tell", "stored message", "timer"])
def test_running_entity_continues_after_its_row_was_removed(
    person: Person, first: str, caplog: pytest.LogCaptureFixture
) -> None:
    """D15."""

    async def program(office: Office) -> None:
        await office.do("other", *["note old"] * 5)
        await office.do("other", "erase")  # so the new row has another revision
        await office.do("ann", *([f"timer {REMOVED + 1}"] if first == "timer" else []))
        await trio.sleep(REMOVED)
        assert rows_of(office.store, "person") == []
        if first == "ask":
            await office.do("ann", "note fired")
        elif first == "tell":
            office.node.entity_ref("person", "ann").tell(Do(("note fired",)))
        elif first == "stored message":
            await office.do("bob", "tell ann:note fired")
        await trio.sleep(5)
        await office.do("ann", "note second", "passivate")
        await trio.sleep(5)
        assert await office.do("ann") == ("fired", "second")

    in_office(person, program)
    assert not [record for record in caplog.records if record.levelname != "INFO"]


def test_previous_owner_of_a_removed_row_does_not_overwrite_a_new_state() -> None:
    """D2."""

    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        async with ActorSystem(env=sim.env("n1"), store=store, settings=SETTINGS) as previous:
            previous_ref = previous.spawn(with_state("main"))
            await ask(previous, previous_ref)
            await trio.sleep(REMOVED)
            async with ActorSystem(env=sim.env("n2"), store=store) as current:
                await ask(current, current.spawn(with_state("main")), "note confirmed")
            with pytest.raises(OutcomeUnknownError):
                await ask(previous, previous_ref, "note late")
            assert await ask(previous, previous.spawn(with_state("main"))) == ("confirmed",)

    simulate(scenario, 1, quiet=True)


def test_revisions_never_repeat() -> None:
    """D15. A snapshot of another version is built again from the events of the new row."""

    async def scenario(sim: Simulation) -> None:
        store, revisions = MemoryStore(), list[int]()
        for version in (1, 2, 3):
            async with ActorSystem(env=sim.env("n1"), store=store, settings=SETTINGS) as system:
                ref = system.spawn(with_events("main", version))
                if version > 1:
                    assert await ask(system, ref, "erase") == ("a", "b", "c")
                    await trio.sleep(REMOVED)
                    assert rows_of(store, "") == []
                await ask(system, ref, "note a", "note b", "note c")
                revisions += [each.revision for each in await store.replay("", "main", 0, 10)]
        assert revisions == [1, 2, 3, 5, 6, 7, 9, 10, 11]

    simulate(scenario, 1)


@pytest.mark.parametrize(
    ("person", "deletion", "options"),
    long_after(
        1,
        [
            (with_state, "delete", {}),
            (with_state, "passivate, delete", {"remember_entities": True}),
            (with_events, "erase", {"remember_entities": True}),
            (with_events, "operator", {"remember_entities": True}),
        ],
    ),
    ids=["state", "passivated", "events", "operator"],
)
def test_number_of_rows_stops_growing_under_constant_load(
    person: Person, deletion: str, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """D15: with asks of a client, timers, and messages between entities."""
    monkeypatch.setattr(reply_and_row_cleanup, "MAX_REPLY_AGE", KEEP)

    async def program(office: Office) -> None:
        counts: list[dict[str, int]] = []
        for number in range(70):
            await office.do(f"a{number}", "note created", "timer 2", "timer 5000", f"tell b{number}:note told")
            await trio.sleep(5)
            for entity_id in (f"a{number}", f"b{number}"):
                if deletion == "operator":
                    await office.store.delete("person", entity_id)
                else:
                    await office.do(entity_id, *deletion.split(", "))
            counts.append({name: len(rows) for name, rows in tables(office.store).items()})
        for name in counts[-1]:
            earlier, later = (max(each[name] for each in part) for part in (counts[30:50], counts[50:]))
            assert later <= earlier + 2, name

    in_office(person, program, **options)
