"""The pages and actions of the dashboard. Each page asks the inspector, and returns the variables of its template."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias, cast

import anyio
from starlette.exceptions import HTTPException

from casty_trio._base.interfaces.workflow_handle import WorkflowStatus
from casty_trio._node.monitoring.formatting import count
from casty_trio._node.monitoring.inspector import Inspector
from casty_trio._node.monitoring.inspector_results import Top
from casty_trio._node.monitoring.metrics.reports import is_internal_type
from casty_trio._node.monitoring.problem_detection import find_problems, problem_of_queue, queues_of
from casty_trio._node.monitoring.requests import StepProblem
from casty_trio.errors import CastyError
from casty_trio.web._dashboard.summaries import branches_of, methods_of, spans_of, steps_of, types_by_queue, types_of
from casty_trio.web._dashboard.template_filters import link

Variables: TypeAlias = dict[str, Any]


@dataclass(frozen=True)
class Visit:
    """One request to the dashboard: the inspector to use, and the parameters from its URL and its form."""

    inspector: Inspector
    query: Mapping[str, str]

    def text(self, name: str) -> str:
        if name not in self.query:
            raise HTTPException(400, f"the address lacks the parameter {name}")
        return self.query[name]

    def number(self, name: str) -> int:
        try:
            return int(self.text(name))
        except ValueError:
            raise HTTPException(400, f"the parameter {name} must be a number") from None


async def _together(**queries: Callable[[], Awaitable[object]]) -> Variables:
    """Run queries concurrently, and return their results by name. So their timeouts do not add up if a member hangs."""
    results: Variables = {}

    async def ask(name: str) -> None:
        try:
            results[name] = await queries[name]()
        except CastyError as error:
            results[name] = error

    async with anyio.create_task_group() as tasks:
        for name in queries:
            tasks.start_soon(ask, name)
    for result in results.values():
        if isinstance(result, CastyError):
            raise result
    return results


async def overview(visit: Visit) -> Variables:
    inspector = visit.inspector
    found = await _together(cluster=inspector.cluster, history=inspector.history, top=inspector.top)
    problems = find_problems(found["cluster"], found["top"])
    types = {name: reports for name, reports in types_of(found["cluster"]).items() if not is_internal_type(name)}
    return {**found, "problems": problems, "types": types, "queues": queues_of(found["cluster"])}


async def one_type(visit: Visit) -> Variables:
    inspector = visit.inspector
    name = visit.text("name")
    found = await _together(cluster=inspector.cluster, history=inspector.history, top=partial(inspector.top, type=name))
    reports = types_of(found["cluster"]).get(name)
    if reports is not None and all(each.kind == "workflow" for each in reports.values()):
        return {**await workflows(Visit(inspector, {"type": name})), "template": "workflows.html"}
    if reports is None:
        raise HTTPException(404, f"no member that has replied has the type {name}")
    problems = [each for each in find_problems(found["cluster"], found["top"]) if each.activity]
    return {**found, "type": name, "reports": reports, "methods": methods_of(reports.values()), "problems": problems}


async def entities(visit: Visit) -> Variables:
    return {"top": await visit.inspector.top(15)}


async def entity(visit: Visit) -> Variables:
    found = await visit.inspector.entity(visit.text("type"), visit.text("id"))
    if found.workflow is None:
        return {"entity": found}
    return {"entity": found, "template": "workflow.html", "spans": spans_of([*found.workflow.journal, *found.workflow.open])}


async def workflows(visit: Visit) -> Variables:
    cluster = await visit.inspector.cluster()
    types = {
        name: [each.workflows for each in by_node.values() if each.workflows] for name, by_node in types_of(cluster).items()
    }
    types = {name: reports for name, reports in types.items() if reports}
    for report in filter(None, (member.report for member in cluster.members)):
        types |= {name: [] for name in report.unserved_workflows if name not in types}
    name = visit.query.get("type", next(iter(types), ""))
    status = visit.query.get("status", "")
    after = visit.query.get("after", "")
    reports = types.get(name, [])
    wanted = cast("WorkflowStatus | None", status or None)  # the inspector checks it
    problem = cast("StepProblem | None", visit.query.get("problem") or None)
    page = await visit.inspector.workflows(name, status=wanted, problem=problem, after=after, limit=50) if name else None
    kinds = "paused", "failing", "hung", "unserved"
    problems = [each for each in find_problems(cluster, Top()) if each.kind in kinds and each.subject == name]
    found = {"cluster": cluster, "types": types, "reports": reports, "steps": steps_of(reports), "problems": problems}
    return {**found, "type": name, "status": status, "problem": problem or "", "after": after, "page": page}


async def queues(visit: Visit) -> Variables:
    found = await _together(cluster=visit.inspector.cluster, page=visit.inspector.queues)
    problems = sorted(filter(None, map(problem_of_queue, found["page"].queues)), key=lambda each: not each.is_severe)
    return {**found, "problems": problems, "types": types_by_queue(found["cluster"])}


async def schedules(visit: Visit) -> Variables:
    place = {name: visit.query.get(name, "") for name in ("prefix", "after")}
    return {**place, "page": await visit.inspector.schedules(prefix=place["prefix"], after=place["after"], limit=50)}


async def actors(visit: Visit) -> Variables:
    found = await _together(cluster=visit.inspector.cluster, tree=partial(visit.inspector.tree, visit.query.get("node")))
    return {**found, "branches": branches_of(found["tree"])}


async def messages(visit: Visit) -> Variables:
    after = {name: visit.number(name) if name in visit.query else 0 for name in ("retrying_after", "after")}
    retrying = partial(visit.inspector.retrying, 50, after=after["retrying_after"])
    set_aside = partial(visit.inspector.set_aside, 50, after=after["after"])
    return {**after, **await _together(dead_letters=visit.inspector.dead_letters, retrying=retrying, set_aside=set_aside)}


async def store(visit: Visit) -> Variables:
    found = await _together(cluster=visit.inspector.cluster, history=visit.inspector.history, store=visit.inspector.store)
    problems = [each for each in find_problems(found["cluster"], Top()) if each.kind in ("store", "snapshot")]
    return {**found, "problems": problems, "types": types_of(found["cluster"])}


# The following functions return the address of the next page.


async def search(visit: Visit) -> str:
    name, slash, entity_id = visit.text("q").lstrip().partition("/")
    if not name:
        return "entities"
    return link("entity", type=name, id=entity_id) if slash else link("type", name=name.rstrip())


async def retry(visit: Visit) -> str:
    await visit.inspector.retry(visit.number("number"))
    return "messages"


async def discard(visit: Visit) -> str:
    await visit.inspector.discard(visit.number("number"))
    return "messages"


async def resume(visit: Visit) -> str:
    await visit.inspector.resume(visit.text("type"), visit.text("id"), force=visit.query.get("force") == "true")
    return link("entity", type=visit.text("type"), id=visit.text("id"))


async def resume_all(visit: Visit) -> str:
    resumed = await visit.inspector.resume_all(visit.text("type"), force=visit.query.get("force") == "true")
    if resumed.unconfirmed:
        workflow_id, error = next(iter(resumed.unconfirmed.items()))
        others = f"{len(resumed.unconfirmed)} have not confirmed it, such as {workflow_id}"
        raise HTTPException(503, f"{count(resumed.count, 'workflow')} got the request to resume, but {others}: {error}")
    return link("workflows", type=visit.text("type"), status="paused")


async def cancel(visit: Visit) -> str:
    await visit.inspector.cancel(visit.text("type"), visit.text("id"), force=visit.query.get("force") == "true")
    return link("entity", type=visit.text("type"), id=visit.text("id"))


async def pause_queue(visit: Visit) -> str:
    await visit.inspector.pause_queue(visit.text("name"))
    return "queues"


async def resume_queue(visit: Visit) -> str:
    await visit.inspector.resume_queue(visit.text("name"))
    return "queues"


async def set_queue_limits(visit: Visit) -> str:
    limit, per_key = (visit.number(name) if visit.text(name) else None for name in ("limit", "limit_per_key"))
    await visit.inspector.set_queue_limits(visit.text("name"), limit=limit, limit_per_key=per_key)
    return "queues"


async def reset_queue_limits(visit: Visit) -> str:
    await visit.inspector.reset_queue_limits(visit.text("name"))
    return "queues"


async def pause_schedule(visit: Visit) -> str:
    await visit.inspector.pause_schedule(visit.text("name"))
    return _same_schedules(visit)


async def resume_schedule(visit: Visit) -> str:
    await visit.inspector.resume_schedule(visit.text("name"))
    return _same_schedules(visit)


async def trigger_schedule(visit: Visit) -> str:
    await visit.inspector.trigger_schedule(visit.text("name"))
    return _same_schedules(visit)


async def delete_schedule(visit: Visit) -> str:
    await visit.inspector.delete_schedule(visit.text("name"))
    return _same_schedules(visit)


def _same_schedules(visit: Visit) -> str:
    return link("schedules", prefix=visit.query.get("prefix", ""), after=visit.query.get("after", ""))


async def drain(visit: Visit) -> str:
    await visit.inspector.drain(visit.text("node"))
    return "./"


async def down(visit: Visit) -> str:
    await visit.inspector.down(visit.text("node"))
    return "./"
