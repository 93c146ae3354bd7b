"""The pytest fixtures with pytest-trio, the plugin of anyio and pytest-asyncio. Each of them runs `PROGRAM` once."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

PROGRAM = """
import anyio, pytest, pytest_asyncio, sniffio
from casty_trio import ActorSystem, Behaviors, Directive, Entity, OneForOneStrategy
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestProbe, wait_all_tasks_blocked

pytestmark = pytest.mark.{mark}

@pytest.fixture
def anyio_backend():
    return "{loop}"

def divide(ctx, number):
    1 / number

async def test_probe(actor_system):
    assert sniffio.current_async_library() == "{loop}"
    probe = TestProbe(actor_system)
    actor_system.spawn(Behaviors.receive(lambda ctx, text: probe.ref.tell(text))).tell("hello")
    await probe.expect("hello")

async def test_failure(actor_system):
    actor_system.spawn(Behaviors.receive(divide)).tell(0)

async def test_allowed_failure(actor_system, actor_failures):
    actor_failures.allow(ZeroDivisionError)
    actor_system.spawn(Behaviors.receive(divide)).tell(0)

async def test_busy_actor(actor_system):
    actor_system.spawn(Behaviors.receive(lambda ctx, number: ctx.self.tell(number))).tell(0)

async def test_piped_result(actor_system):
    async def zero():
        return 0
    actor_system.spawn(Behaviors.receive(lambda ctx, n: ctx.pipe_to_self(zero()) if n else 1 / n)).tell(1)

async def test_escalation(actor_system):
    escalate = OneForOneStrategy(decider=lambda _: Directive.escalate)
    actor_system.spawn(Behaviors.supervise(Behaviors.receive(divide), escalate)).tell(0)
    await anyio.sleep_forever()

async def test_fail_in_handler(actor_system):
    actor_system.spawn(Behaviors.receive(lambda ctx, reason: pytest.fail(reason))).tell("no")
    await anyio.sleep_forever()

async def test_fail_in_own_system():
    async with ActorSystem() as system:
        system.spawn(Behaviors.receive(lambda ctx, reason: pytest.fail(reason))).tell("no")
        await wait_all_tasks_blocked()

async def test_own_system():
    async with ActorSystem() as system:
        system.spawn(Behaviors.receive(divide)).tell(0)
        await wait_all_tasks_blocked()

@{fixture}
async def probe(actor_system):
    probe = TestProbe(actor_system)
    yield probe
    probe.ref.tell("last")
    await probe.expect("last")

async def test_fixture(probe):
    await probe.expect_none(within=0)

class Alarm(Entity[int]):
    async def set(self) -> None:
        self.ctx.schedule("ring", 30 * 86400, self.ring)

    async def set_now(self) -> None:
        self.ctx.tell(self.ring)

    async def ring(self) -> None:
        await anyio.sleep(0.01)
        1 / 0

@pytest.fixture
def alarm(entity_system):
    entity_system.serve(Alarm)
    return entity_system.entity(Alarm, "ann")

async def test_early(entity_system, actor_system, alarm):
    await alarm.set()
    await entity_system.advance(29 * 86400)

async def test_timer(entity_system, alarm):
    await alarm.set()
    await entity_system.advance(30 * 86400)

async def test_last_tell(alarm):
    await alarm.set_now()

class TestDurable:
    @pytest.fixture
    def actor_store(self):
        return MemoryStore()

    async def test_store(self, actor_system):
        def add_one(ctx, count, reply_to):
            reply_to.tell(count + 1)
            return count + 1
        counter = Behaviors.durable_state(initial_state=0, on_command=add_one, entity_id="counter")
        assert await actor_system.ask(actor_system.spawn(counter), lambda reply_to: reply_to) == 1
"""

Results = dict[str, str]


def run_pytest(folder: Path, mark: str, loop: str, *options: str) -> Results:
    """The outcome and the error of each test, in a new process with only the plugins that it needs."""
    fixture = "pytest_asyncio.fixture" if mark == "asyncio" else "pytest.fixture"
    (folder / "test_program.py").write_text(PROGRAM.format(mark=mark, loop=loop, fixture=fixture))
    # With nox, the folder can be inside the repository. An empty file keeps pytest from reading our settings there.
    (folder / "pytest.ini").touch()
    plugins = ["pytest_trio.plugin", "anyio.pytest_plugin", "pytest_asyncio.plugin", "_casty_trio_pytest"]
    command = [sys.executable, "-m", "pytest", "-rA", "--tb=short", *(f"-p{name}" for name in plugins), *options]
    env = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "COLUMNS": "300", "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, cwd=folder, env=os.environ | env, capture_output=True, text=True, timeout=50, check=False)
    print(done.stdout, done.stderr)
    lines = re.findall(r"^(PASSED|FAILED|ERROR) \S+::test_(\w+)(.*)", done.stdout, re.MULTILINE)
    return {name: outcome + error for outcome, name, error in lines}  # an error in the teardown comes after "PASSED"


@pytest.fixture(scope="module", params=["trio-trio", "anyio-trio", "anyio-asyncio", "asyncio-asyncio"])
def results(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Results:
    mark, loop = request.param.split("-")
    return run_pytest(tmp_path_factory.mktemp("plugin"), mark, loop)


def test_probe_works_in_the_system_of_the_fixture(results: Results) -> None:
    assert results["probe"] == "PASSED"


def test_fixture_fails_the_test_in_which_an_actor_fails(results: Results) -> None:
    assert re.match(r"FAILED .*UnexpectedFailureError", results["failure"])
    assert results["allowed_failure"] == results["own_system"] == "PASSED"


def test_fixture_waits_for_messages_that_follow_from_the_last_one(results: Results) -> None:
    assert re.match(r"FAILED .*UnexpectedFailureError", results["piped_result"])


def test_fixture_does_not_wait_for_an_actor_that_stays_busy(results: Results) -> None:
    assert results["busy_actor"] == "PASSED"


def test_system_that_ends_by_itself_ends_the_test(results: Results) -> None:
    assert re.match(r"FAILED .*ZeroDivisionError", results["escalation"])


def test_handler_can_fail_the_test(results: Results) -> None:
    """Also without a fixture. pytest-timeout ends a test in the same way."""
    assert re.match(r"FAILED - (Failed: )?no\b", results["fail_in_handler"])
    assert re.match(r"FAILED - (Failed: )?no\b", results["fail_in_own_system"])


def test_other_fixtures_can_use_the_system(results: Results) -> None:
    assert results["fixture"] == "PASSED"


def test_fixture_runs_durable_actors_with_the_store_of_the_test(results: Results) -> None:
    assert results["store"] == "PASSED"


def test_entity_system_fails_the_test_in_which_a_timer_fails(results: Results) -> None:
    assert results["early"] == "PASSED"
    assert re.match(r"FAILED .*UnexpectedFailureError", results["timer"])


def test_entity_system_waits_for_the_last_tell_of_the_test(results: Results) -> None:
    assert re.match(r"FAILED .*UnexpectedFailureError", results["last_tell"])


def test_one_setting_checks_all_tests(tmp_path: Path) -> None:
    results = run_pytest(tmp_path, "trio", "trio", "-o", "usefixtures=actor_failures", "-k", "test_own_system")
    assert re.match(r"FAILED .*UnexpectedFailureError", results["own_system"])


def test_test_on_another_loop_than_its_fixtures_is_told_what_to_set(tmp_path: Path) -> None:
    results = run_pytest(tmp_path, "asyncio", "asyncio", "-o", "asyncio_default_test_loop_scope=module", "-k", "test_probe")
    assert "asyncio_default_fixture_loop_scope" in results["probe"]
