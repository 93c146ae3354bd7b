"""Finds the tasks, jobs and workflows of the installed apps, and serves them on a node."""

import inspect
import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

import anyio

from casty_trio import ActorContext, Behaviors, ClusteredActorSystem, MailboxReceiveChannel
from casty_trio._base.interfaces.workflow_handle import is_workflow
from casty_trio._durable.engine.service import PersistenceService
from casty_trio._wire.serialization.types.message_types import signature_of
from casty_trio._workflows.jobs.job import Job
from casty_trio._workflows.records import ENDED_STATUSES
from casty_trio._workflows.workflow import options_of, workflow_class
from casty_trio.django._backend import TaskBackend
from casty_trio.django._framework import InvalidTask, apps, module_loading, task_base, tasks
from casty_trio.django._results import PREFIX, parse_type_name
from casty_trio.django._task_imports import MODULES, import_task
from casty_trio.django._task_jobs import job_of
from casty_trio.errors import SettingsError, StoreUnavailableError

# pyright: reportPrivateUsage=false
# A system does not show its served types and its store to users.

SEARCH_INTERVAL: Final = 3.0
"""Seconds between two searches of the store for tasks that the node has not imported."""


def find_work() -> list[Any]:
    """Import the `MODULES` of all apps, and return what a node serves.

    These are the tasks and jobs in all imported modules of the apps, and the workflow classes in `MODULES`.
    """
    module_loading.autodiscover_modules(*MODULES)
    packages = tuple(f"{app.name}." for app in apps.apps.get_app_configs())
    homes = {package + name for package in packages for name in MODULES}
    found = list[Any]()
    for name, module in sys.modules.copy().items():
        members: dict[str, Any] = getattr(module, "__dict__", {}) if f"{name}.".startswith(packages) else {}
        for member in list(members.values()):
            cls: Any = type(cast("object", member))  # `isinstance` would evaluate Django's lazy objects
            if issubclass(cls, Job) or (name in homes and issubclass(cls, type) and _can_be_served(member)):
                found.append(member)
            elif issubclass(cls, task_base.Task) and isinstance(backend := member.get_backend(), TaskBackend):
                found.append(job_of(member.module_path, backend.alias, backend.task_options))
    return found


def _can_be_served(cls: type) -> bool:
    if not is_workflow(cls) or inspect.isabstract(cls):
        return False
    try:
        signature_of(cls).bind()
    except TypeError:  # only the program knows the arguments
        return False
    return True


def serve_missing(system: ClusteredActorSystem, work: list[Any]) -> None:
    for each in work:
        served = system._node_workflows.service.served.get(options_of(each).name)
        if served is None or served.type.cls is not workflow_class(each):  # `serve` refuses two with one name
            system.serve(each)


def import_task_job(type_name: str) -> Job[..., Any]:
    """Import the task that a workflow type names, and return its job."""
    path, alias = parse_type_name(type_name)
    import_task(path)
    backend = tasks.task_backends[alias]
    if not isinstance(backend, TaskBackend):
        raise InvalidTask(f"TASKS[{alias!r}] has another backend")
    return job_of(path, alias, backend.task_options)


async def unserved_types(system: ClusteredActorSystem) -> list[str]:
    """Return the types that have unfinished workflows, and that this node does not serve."""
    persistence = system._runtime.persistence
    assert isinstance(persistence, PersistenceService)  # it has a store
    counts = await persistence.calls.attempt("count", partial(persistence.calls.store.runs.count, 1))
    served = system._node_workflows.service.served
    return [name for name, found in counts.items() if name not in served and found.keys() - ENDED_STATUSES]


def choose_queues(names: Iterable[str], system: ClusteredActorSystem) -> None:
    """Let a node run only the work in some queues. Without names, it runs all work."""
    system._node_workflows.service.chosen_queues = frozenset(names)


def check_queues(names: Iterable[str], also_known: Iterable[str] = ()) -> None:
    """Raise a `SettingsError` for a queue that no backend, job or workflow of the project declares."""
    known = {*also_known, *(name for each in find_work() for name in options_of(each).queues)}
    for backend in tasks.task_backends.all():
        if isinstance(backend, TaskBackend):
            known.update(str(queue.name) for queue in backend.task_options.queues)
    for name in names:
        if name not in known:
            raise SettingsError(
                f"the project has no queue {name!r}: give --queue one of {sorted(known)}, or add it to QUEUES"
            )


def serve_project(system: ClusteredActorSystem) -> None:
    """The program of the command ``casty_node``."""
    workflows = system._node_workflows.service
    if workflows.chosen_queues:
        check_queues(workflows.chosen_queues, workflows.queues)
    serve_missing(system, find_work())
    system.spawn(Behaviors.task(partial(_serve_enqueued_tasks, system)), "django-tasks")


async def _serve_enqueued_tasks(
    system: ClusteredActorSystem, ctx: ActorContext[None], mailbox: MailboxReceiveChannel[None]
) -> None:
    """Serve further tasks when they appear in the store. Django allows a task in any module, and on any backend."""
    tried = set[str]()
    while True:
        with anyio.move_on_after(SEARCH_INTERVAL):
            await anext(mailbox, None)
            return  # the node stops
        with suppress(StoreUnavailableError):  # it is logged, and the next search tries again
            for name in await unserved_types(system):
                if name.startswith(PREFIX) and name not in tried:
                    tried.add(name)
                    try:
                        system.serve(await system._runtime.env.run_sync(partial(import_task_job, name)))
                    except Exception:
                        ctx.log.exception("this node cannot run %s, which waits for a node that can", name)
