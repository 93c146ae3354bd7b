"""The commands ``workflows``, ``resume`` and ``cancel``. ``inspect`` shows a single workflow."""

from __future__ import annotations

import argparse
from typing import get_args

import msgspec

from casty_trio._base.env import Env
from casty_trio._base.interfaces.workflow_handle import WorkflowStatus
from casty_trio._base.validation import check_count
from casty_trio._cli.cluster_options import create_client, split_entity
from casty_trio._cli.entity_details import time_text
from casty_trio._cli.output import printable, write_json, write_lines, write_rows
from casty_trio._node.monitoring.formatting import count
from casty_trio._node.monitoring.inspector_results import WorkflowRow
from casty_trio._node.monitoring.requests import StepProblem
from casty_trio.errors import SettingsError, StoreUnavailableError


def add_workflow_arguments(
    workflows: argparse.ArgumentParser, resume: argparse.ArgumentParser, cancel: argparse.ArgumentParser
) -> None:
    """Add the arguments of ``workflows``, ``resume`` and ``cancel``, apart from those for connecting to the cluster."""
    workflows.add_argument("type", metavar="TYPE", help="the type of the workflows")
    workflows.add_argument("--status", choices=get_args(WorkflowStatus), help="only those with this status")
    problem = "only those with a step that has been failing for ten minutes, or whose thread has outlived its time limit"
    workflows.add_argument("--problem", choices=get_args(StepProblem), help=problem)
    workflows.add_argument("--limit", type=int, default=1000, metavar="COUNT", help="at most so many (default: %(default)s)")
    resume.add_argument("entity", metavar="TYPE/ID", help="the type and the id of the workflow; with --all, only the type")
    resume.add_argument("--all", action="store_true", help="resume all paused workflows of the type")
    resume.add_argument("--reason", default="", metavar="TEXT", help="with --all: only those whose reason contains this")
    resume.add_argument("--accept-stored", action="store_true", help="keep the stored results although arguments differ")
    resume.add_argument("--force", action="store_true", help="continue although the replay misses stored operations")
    cancel.add_argument("entity", metavar="TYPE/ID", help="the type and the id of the workflow")
    cancel.add_argument("--force", action="store_true", help="end it immediately, without its compensations")


async def list_workflows(options: argparse.Namespace, env: Env) -> None:
    check_count("--limit", options.limit, 1)
    found = list[WorkflowRow]()
    after: str | None = ""
    async with create_client(options, env) as client:
        while after is not None and len(found) <= options.limit:
            page = await client.inspector.workflows(
                options.type, status=options.status, problem=options.problem, after=after
            )
            if page.store_error:
                raise StoreUnavailableError(page.store_error)
            found += page.workflows
            after = page.after
    shown = found[: options.limit]
    rows = [[each.id, each.status, time_text(each.started), each.reason or ", ".join(each.waits_for)] for each in shown]
    write_rows(options, "workflows", msgspec.to_builtins(shown), ["ID", "STATUS", "STARTED", "REASON OR WAIT"], rows)
    if len(found) > len(shown) and not options.json:
        write_lines(["and more: raise --limit to see them"])


async def resume(options: argparse.Namespace, env: Env) -> int:
    if options.all:
        return await _resume_all(options, env)
    if options.reason or "/" not in options.entity:
        raise SettingsError("write TYPE/ID for one workflow, or TYPE --all [--reason TEXT] for the paused ones of a type")
    name = split_entity(options.entity)
    async with create_client(options, env) as client:
        await client.inspector.resume(*name, force=options.force, accept_stored=options.accept_stored)
    _write(options, "resume")
    return 0


async def _resume_all(options: argparse.Namespace, env: Env) -> int:
    if "/" in options.entity:
        raise SettingsError("--all resumes the paused workflows of a type: write only the type, without an id")
    async with create_client(options, env) as client:
        resumed = await client.inspector.resume_all(
            options.entity, reason=options.reason, force=options.force, accept_stored=options.accept_stored
        )
    if options.json:
        write_json(msgspec.to_builtins(resumed))
    else:
        lines = [f"{options.entity}/{each} has not confirmed: {error}" for each, error in resumed.unconfirmed.items()]
        lines.append(f"resumed {count(resumed.count, 'workflow')}; 'workflows --status paused' shows if some pause again")
        if resumed.after is not None:
            lines.append(f"stopped after the id {resumed.after}, because too many have not confirmed")
        write_lines(map(printable, lines))
    return int(bool(resumed.unconfirmed))


async def cancel(options: argparse.Namespace, env: Env) -> None:
    name = split_entity(options.entity)
    async with create_client(options, env) as client:
        await client.inspector.cancel(*name, force=options.force)
    _write(options, "cancel")


def _write(options: argparse.Namespace, action: str) -> None:
    if options.json:
        write_json({"workflow": options.entity, "action": action})
    else:
        write_lines([printable(f"{options.entity} has got the request to {action}; 'inspect' shows how it continues")])
