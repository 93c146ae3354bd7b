"""Workflows in the inspector, the metrics, the traces and the dashboard."""

import re
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from unittest.mock import AsyncMock

import anyio
import httpx
import pytest
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ParentBased
from opentelemetry.trace import StatusCode
from prometheus_client import CollectorRegistry

from casty_trio import ApplicationError, Backoff, Entity, Workflow, step, web
from casty_trio._cli.entity_details import entity_lines
from casty_trio._monitoring.inspector_results import WorkflowDetail
from casty_trio._monitoring.problem_detection import find_problems
from casty_trio.errors import RequestRefusedError, StoreUnavailableError, WorkflowPausedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from casty_trio.workflows import WorkflowStatus
from tests.helpers.event_loops import long_on_asyncio
from tests.monitoring.traces import Till, Traces

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


@dataclass
class Approval:
    by: str


@dataclass
class Bank:
    failures: int = 0
    delay: float = 0.0
    has_bug: bool = False


class DeclinedError(ApplicationError):
    pass


class Purchase(Workflow[int, str]):
    def __init__(self, bank: Bank) -> None:
        self.bank = bank

    @step()
    async def charge(self, amount: int) -> str:
        await anyio.sleep(self.bank.delay)
        if amount < 0:
            raise DeclinedError("no credit")
        if self.bank.failures:
            self.bank.failures -= 1
            raise ConnectionError("no bank")
        return f"receipt {amount}"

    @step()
    async def ship(self) -> None:
        await self.ctx.entity(Till, "depot").add(1)

    async def run(self, amount: int) -> str:
        receipt = await self.charge(amount)
        if self.bank.has_bug:
            raise KeyError("<bug>")
        await self.ctx.receive(Approval, timeout=3600)
        await self.ctx.entity(Till, "shop").add(amount)
        await self.ship()
        return receipt


class Bundle(Workflow[int, str]):
    async def run(self, amount: int) -> str:
        purchase = self.ctx.workflow(Purchase, self.ctx.id)
        await purchase.start(amount)
        return await purchase.result()


class Counting(Workflow[int, None]):
    @step
    async def count(self, number: int) -> None:
        pass

    async def run(self, count: int) -> None:
        for number in range(count):
            await self.count(number)


class Split(Workflow[list[int], None]):
    async def run(self, amounts: list[int]) -> None:
        await self.ctx.gather(*(self.ctx.child(Purchase, each, id=f"part/{each}") for each in amounts))


class Payment(Workflow[int, None]):
    """Pauses after one failure of the bank. The delay of the bank stands for a deploy that changes the arguments."""

    def __init__(self, bank: Bank) -> None:
        self.bank = bank

    @step(attempts=1)
    async def charge(self, amount: float) -> None:
        if self.bank.failures:
            raise ConnectionError(f"no bank for {amount:g}")

    async def run(self, amount: int) -> None:
        await self.charge(amount + self.bank.delay)


class Booking(Entity[bool]):
    async def cancel(self, force: bool = False) -> None:
        self.state = True


@asynccontextmanager
async def shop(bank: Bank, traces: Traces | None = None, store: MemoryStore | None = None) -> AsyncGenerator[TestSystem]:
    async with TestSystem(store=store, settings=(traces or Traces()).settings) as system:
        system.serve(Purchase, bank)
        system.serve(Till)
        yield system


async def buy(system: TestSystem, name: str = "ann", amount: int = 7) -> None:
    """Run a purchase until it has ended or is paused."""
    purchase = system.workflow(Purchase, name)
    await purchase.start(amount)
    if amount > 0:
        await purchase.send(Approval("bob"))
    with suppress(DeclinedError, WorkflowPausedError):
        await purchase.result()


async def detail(system: TestSystem, type_name: str = "Purchase", name: str = "ann") -> WorkflowDetail:
    found = (await system.inspector.entity(type_name, name)).workflow
    assert found is not None
    return found


@asynccontextmanager
async def paused_payments(count: int) -> AsyncGenerator[tuple[TestSystem, Bank]]:
    """The ids are the amounts, from 0. The bank works again, and the workflows have left the memory."""
    async with TestSystem() as system:
        system.serve(Payment, bank := Bank(failures=1))
        for amount in range(count):
            await system.workflow(Payment, str(amount)).start(amount)
        await anyio.sleep(10)
        bank.failures = 0
        yield system, bank


async def payments(system: TestSystem, status: WorkflowStatus) -> list[str]:
    await anyio.sleep(1)
    return [each.id for each in (await system.inspector.workflows("Payment", status=status)).workflows]


def browser(system: TestSystem, *, actions: bool) -> httpx.AsyncClient:
    app = web.admin_app(system, protected=True, actions=actions)
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://dashboard/", follow_redirects=True)


# --- The inspector ----------------------------------------------------------------------------------------------------


async def test_inspect_prints_input_attempts_and_result_but_nothing_internal() -> None:
    async with shop(Bank(failures=1)) as system:
        await buy(system)
        text = "\n".join(entity_lines(await system.inspector.entity("Purchase", "ann")))
    assert re.search(r'(?s)status +completed.*input +7\nresult +"receipt 7"', text)
    assert re.search(r'(?s)charge, attempt 2 +ok .*"amount": 7.*"by": "bob".*Till/shop.add +ok', text)
    assert "review" not in text


@pytest.mark.long
async def test_inspector_shows_a_running_step_and_then_the_wait() -> None:
    async with shop(Bank(delay=10)) as system:
        await system.workflow(Purchase, "ann").start(7)
        await anyio.sleep(5)
        assert [(each.name, each.status, each.attempt) for each in (await detail(system)).open] == [("charge", "running", 1)]
        await anyio.sleep(20)
        assert [each.name for each in (await detail(system)).open] == ["receive Approval", "timer"]
        assert system.report().type("Purchase").running == 0


async def test_long_journal_is_cut_and_keeps_its_input() -> None:
    async with TestSystem() as system:
        system.serve(Counting)
        await system.workflow(Counting, "ann").start(60)
        await system.workflow(Counting, "ann").result()
        found = await detail(system, "Counting")
    assert (len(found.journal), found.omitted, found.argument and found.argument.json) == (50, 11, 60)
    assert [each.arguments and each.arguments.json for each in found.journal] == [{"number": n} for n in range(10, 60)]


async def test_failing_step_has_its_next_attempt_and_its_last_failure() -> None:
    async with shop(Bank(failures=9)) as system, browser(system, actions=True) as http:
        await system.workflow(Purchase, "ann").start(7)
        await anyio.sleep(0.1)
        found, page = await detail(system), await http.get("entity?type=Purchase&id=ann")
    [charge] = found.open
    assert (charge.status, charge.attempt, "no bank" in found.last_failure) == ("retrying", 2, True)
    assert charge.until == pytest.approx(found.summary.started + 1, abs=0.6)
    assert re.search(r"(?s)Retry now.*no bank.*charge.*attempt 2.*Failing.*next attempt", page.text)


async def test_concurrent_children_and_their_parent_link_to_each_other() -> None:
    async with shop(Bank()) as system, browser(system, actions=False) as http:
        system.serve(Split)
        await system.workflow(Split, "ann").start([1, 2])
        await anyio.sleep(1)
        assert [each.child for each in (await detail(system, "Split")).open] == [("Purchase", f"part/{n}") for n in (1, 2)]
        assert "child     Purchase/part/1" in entity_lines(await system.inspector.entity("Split", "ann"))
        assert "parent    Split/ann" in entity_lines(await system.inspector.entity("Purchase", "part/1"))
        page = (await http.get("entity?type=Split&id=ann")).text
        assert ('href="entity?type=Purchase&amp;id=part%2F2"' in page, page.count("meter strip")) == (True, 2)
        assert 'href="entity?type=Split&amp;id=ann"' in (await http.get("entity?type=Purchase&id=part/2")).text


async def test_many_open_operations_are_counted_but_not_all_shown() -> None:
    async with TestSystem() as system:
        system.serve(Split)  # nobody serves its children, so they stay open
        await system.workflow(Split, "ann").start(list(range(30)))
        await anyio.sleep(1)
        found = await detail(system, "Split")
    assert (len(found.open), found.omitted_open) == (10, 20)


async def test_paused_step_has_a_reason_and_a_remedy() -> None:
    async with paused_payments(1) as (system, _):
        text = "\n".join(entity_lines(await system.inspector.entity("Payment", "0")))
    assert re.search(r"(?s)status +paused\nreason .*no bank for 0.*\nremedy +Correct the cause.*charge +paused", text)


@pytest.mark.long
async def test_resume_all_resumes_more_workflows_than_one_request_does() -> None:
    async with paused_payments(101) as (system, _):
        assert await system.inspector.resume_all("Payment") == 101
        assert await payments(system, "paused") == []
        assert len([each async for each in system.find(Payment, status="completed")]) == 101


async def test_resume_all_with_a_reason_leaves_other_workflows_paused() -> None:
    async with paused_payments(3) as (system, _), browser(system, actions=True) as http:
        response = await http.post("api/resume-all?type=Payment&reason=bank for 1")
        assert response.json() == 1
        assert await payments(system, "paused") == ["2", "0"]


async def test_resume_all_raises_if_the_store_does_not_confirm(monkeypatch: pytest.MonkeyPatch) -> None:
    store = MemoryStore()
    async with shop(Bank(has_bug=True), store=store) as system:
        await buy(system)
        with monkeypatch.context() as patch:
            patch.setattr(store.runs, "apply", AsyncMock(side_effect=ConnectionError("no database")))
            with pytest.raises(StoreUnavailableError, match="no database"):
                await system.inspector.resume_all("Purchase")


@long_on_asyncio
@pytest.mark.parametrize("action", ["resume?id=0&", "resume-all?", "api/resume?id=0&", "api/resume-all?"])
async def test_only_force_resumes_a_workflow_whose_code_has_changed(action: str) -> None:
    async with paused_payments(1) as (system, bank), browser(system, actions=True) as http:
        bank.delay = 0.5
        await http.post(f"{action}type=Payment")
        assert await payments(system, "paused") == ["0"]
        summary = (await detail(system, "Payment", "0")).summary
        assert ("other arguments" in summary.reason, "patched" in summary.remedy) == (True, True)
        await http.post(f"{action}type=Payment&force=true")
        assert await payments(system, "completed") == ["0"]


async def test_inspector_resumes_workflows_with_their_stored_results() -> None:
    async with paused_payments(1) as (system, bank):
        bank.delay = 0.5
        await system.inspector.resume("Payment", "0")
        assert await payments(system, "paused") == ["0"]
        await system.inspector.resume_all("Payment", accept_stored=True)
        assert await payments(system, "completed") == ["0"]


@pytest.mark.long
async def test_workflows_are_listed_by_status_in_pages() -> None:
    async with shop(Bank()) as system:
        for name, amount in (("ann", 1), ("bob", -1), ("carla", 1)):
            await buy(system, name, amount)
        first = await system.inspector.workflows("Purchase", status="completed", limit=1)
        second = await system.inspector.workflows("Purchase", status="completed", before=first.before or 0)
        assert [[each.id for each in page.workflows] for page in (first, second)] == [["carla"], ["ann"]]
        with pytest.raises(RequestRefusedError, match="these are Purchase"):
            await system.inspector.workflows("Till")


async def test_waiting_workflow_is_listed_as_running() -> None:
    async with shop(Bank()) as system:
        await system.workflow(Purchase, "ann").start(7)
        await anyio.sleep(1)
        assert [each.id for each in (await system.inspector.workflows("Purchase", status="running")).workflows] == ["ann"]


async def test_cancel_is_refused_for_an_ended_workflow_and_for_another_entity() -> None:
    async with shop(Bank()) as system:
        system.serve(Booking)
        await buy(system)
        with pytest.raises(RequestRefusedError, match="has ended already"):
            await system.inspector.cancel("Purchase", "ann")
        with pytest.raises(RequestRefusedError, match="there is no workflow Booking/ann"):
            await system.inspector.cancel("Booking", "ann")


# --- Metrics ----------------------------------------------------------------------------------------------------------


async def test_metrics_count_workflows_and_attempts_but_no_internal_methods() -> None:
    registry = CollectorRegistry()
    async with shop(Bank(failures=2, delay=1)) as system:
        registry.register(system.metrics_collector())
        await buy(system)
        await system.workflow(Purchase, "ann").start(7)
        await buy(system, "bob", -1)

        def value(name: str, **labels: str) -> float | None:
            return registry.get_sample_value(f"casty_{name}", {"node": system.node_id, "type": "Purchase", **labels})

        assert value("workflows_started_total") == 2
        assert [value("workflows_ended_total", status=each) for each in ("completed", "failed", "cancelled")] == [1, 1, 0]
        outcomes = "ok", "failed", "application_error"
        assert [value("step_attempts_total", step="charge", outcome=each) for each in outcomes] == [1, 2, 1]
        assert value("step_attempt_seconds_sum", step="charge") == pytest.approx(4)
        assert system.report().type("Purchase").methods == ()


async def test_history_of_a_type_has_the_attempts_of_its_steps() -> None:
    async with shop(Bank(failures=2)) as system:
        await anyio.sleep(6)  # the first interval is shorter
        await buy(system)
        await anyio.sleep(11)
        history = await system.inspector.history()
    points = history.types["Purchase"]
    assert sum(each.calls for each in points) * history.step == pytest.approx(4)
    assert sum(each.failures for each in points) * history.step == pytest.approx(2)


async def test_paused_workflow_is_a_problem_until_it_is_resumed() -> None:
    async def problems() -> list[str]:
        await anyio.sleep(6)
        found = find_problems(await system.inspector.cluster(), await system.inspector.top())
        return [f"{each.subject} {each.text}" for each in found]

    async with shop(bank := Bank(has_bug=True)) as system:
        await buy(system)
        await anyio.sleep(10)  # it has left the memory
        assert await problems() == ["Purchase has 1 paused workflow"]
        bank.has_bug = False
        await system.inspector.resume("Purchase", "ann")
        assert await problems() == []


# --- Traces -----------------------------------------------------------------------------------------------------------


async def test_steps_and_calls_belong_to_the_trace_of_the_start_also_on_the_next_node() -> None:
    """M2: the replay makes no span for the finished step."""
    traces, store = Traces(), MemoryStore()
    async with shop(Bank(failures=1), traces, store) as system:
        await system.workflow(Purchase, "ann").start(7)
        await anyio.sleep(65)
    async with shop(Bank(), traces, store) as system:
        await system.workflow(Purchase, "ann").send(Approval("bob"))
        await system.workflow(Purchase, "ann").result()
    start = ["send Purchase.start"]
    assert [each.status.status_code for each in traces.named("step Purchase.charge")] == [StatusCode.ERROR, StatusCode.UNSET]
    assert list(map(traces.lineage, traces.named("process Till.add"))) == [
        [*start, "send Till.add", "process Till.add"],
        [*start, "step Purchase.ship", "send Till.add", "process Till.add"],
    ]


async def test_internal_methods_make_no_spans() -> None:
    traces = Traces()
    async with shop(Bank(failures=1), traces) as system:
        system.serve(Bundle)
        await system.workflow(Bundle, "ann").start(7)
        await anyio.sleep(10)
        await system.workflow(Purchase, "ann").send(Approval("bob"))
        await system.workflow(Bundle, "ann").result()
    assert {span.name.rpartition(".")[2] for span in traces.spans} == {"start", "charge", "send", "add", "ship"}
    assert traces.roots == ["send Bundle.start", "send Purchase.send"]


@pytest.mark.long
async def test_workflow_whose_start_is_not_sampled_makes_no_spans() -> None:
    traces = Traces(ParentBased(ALWAYS_OFF))
    async with shop(Bank(), traces) as system:
        await buy(system)
    assert traces.spans == ()


# --- The dashboard ----------------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_overview_leads_to_a_paused_workflow_and_its_buttons() -> None:
    """M3: only with ``actions=True``."""
    page, cancel = "entity?type=Purchase&id=ann", "cancel?type=Purchase&id=ann"
    async with shop(bank := Bank(has_bug=True)) as system, browser(system, actions=True) as http:
        await system.workflow(Purchase, "ann").start(7)
        await anyio.sleep(11)
        assert 'href="workflows?type=Purchase&amp;status=paused"' in (await http.get("")).text
        assert "entity?type=Purchase&amp;id=ann" in (await http.get("workflows?type=Purchase&status=paused")).text
        assert (
            'action="resume-all?type=Purchase&amp;status=paused"'
            in (await http.get("workflows?type=Purchase&status=paused")).text
        )
        assert re.search(
            r"(?s)Resume.*KeyError.*&lt;bug&gt;.*Remedy.*Time line.*charge.*receipt 7", (await http.get(page)).text
        )
        async with browser(system, actions=False) as visitor:
            assert "Resume" not in (await visitor.get(page)).text
            assert "Resume" not in (await visitor.get("workflows?type=Purchase&status=paused")).text
            assert (await visitor.post("resume-all?type=Purchase")).status_code == 403
            assert (await visitor.post(cancel)).status_code == 403
        bank.has_bug = False
        assert "Running" in (await http.post("resume?type=Purchase&id=ann")).text
        await http.post(cancel)
        await anyio.sleep(1)
        assert (await http.get("api/workflows?type=Purchase&status=cancelled")).json()["workflows"][0]["id"] == "ann"


# --- Usage ------------------------------------------------------------------------------------------------------------


class Translation(Workflow[int, None]):
    """Its step fails in the first attempts. It has a name like the request of an agent, but another result."""

    async def run(self, failures: int) -> None:
        async def translate() -> str:
            self.ctx.record_usage(input_tokens=600)
            if self.ctx.attempt <= failures:
                raise ConnectionError
            return "hej"

        await self.ctx.step("danish.request", translate, replay_key="hello", backoff=Backoff(60, 60))


@long_on_asyncio
async def test_step_shows_the_usage_of_all_its_attempts_while_it_is_open_and_afterwards() -> None:
    async with TestSystem() as system:
        system.serve(Translation)
        await system.workflow(Translation, "a").start(1)
        await anyio.sleep(1)
        failing = (await system.inspector.entity("Translation", "a")).workflow
        await system.workflow(Translation, "a").result()
        text = "\n".join(entity_lines(await system.inspector.entity("Translation", "a")))
    assert failing is not None
    assert failing.open[0].usage == {"input_tokens": 600}
    assert re.search(r'(?s)usage +1,200 input tokens.*TOOK +INPUT_TOKENS.*danish.request, attempt 2.* 1,200 +"hej"', text)
