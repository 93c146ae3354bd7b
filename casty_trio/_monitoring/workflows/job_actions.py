"""Carries out the actions of an `Inspector` on queues and schedules, with the methods that programs use."""

from typing import Final

import anyio
from msgspec import UNSET

from casty_trio._base.error_text import readable
from casty_trio._base.logs import Log
from casty_trio._monitoring.inspector_results import Triggered
from casty_trio._monitoring.requests import ControlQueue, ControlSchedule, JobAction, TriggerSchedule
from casty_trio._workflows.handle_factory import HandleFactory
from casty_trio.errors import (
    ApplicationError,
    AskTimeoutError,
    RequestRefusedError,
    SettingsError,
    UnknownActorError,
    UsageError,
)

TIMEOUT: Final = 8.0
"""Seconds for one action. A client waits a little longer, so that it gets the reason."""


class JobActions:
    """Pauses, resumes and changes queues and schedules on behalf of an `Inspector`."""

    def __init__(self, handles: HandleFactory, log: Log) -> None:
        self._queues = handles.queues()
        self._schedules = handles.schedules()
        self._log = log

    async def act(self, request: JobAction, asker: str) -> Triggered | None:
        """Carry out an operator's action on a queue or a schedule. ``asker`` says who has requested it, for the log.

        Returns the started workflow if it triggers a schedule; otherwise None.

        Raises:
            RequestRefusedError: there is no such queue or schedule, or it does not allow the action.
            AskError: it has not replied. The action may still take effect.
        """
        with anyio.move_on_after(TIMEOUT):
            try:
                result, text = await self._carry_out(request)
            except (ApplicationError, SettingsError, UsageError) as error:  # a client gets only an `AskError` as it is
                raise RequestRefusedError(str(error)) from error
            except UnknownActorError as error:
                raise RequestRefusedError("no node serves a workflow class, so no queue or schedule runs") from error
            self._log.info("%s %s", asker, readable(text))
            return result
        raise AskTimeoutError(
            f"{readable(request.name)} has not replied for {TIMEOUT:g} s: the action may still take effect"
        )

    async def _carry_out(self, request: JobAction) -> tuple[Triggered | None, str]:
        match request:
            case ControlQueue():
                return None, await self._change_queue(request)
            case ControlSchedule():
                return None, await self._change_schedule(request)
            case TriggerSchedule(name):
                workflow = (await self._schedules.info(name)).workflow
                return Triggered(workflow, await self._schedules.trigger(name)), f"triggers the schedule {name}"

    async def _change_queue(self, request: ControlQueue) -> str:
        name = request.name
        match request.method:
            case "pause":
                await self._queues.pause(name)
                return f"pauses the queue {name}"
            case "resume":
                await self._queues.resume(name)
                return f"resumes the queue {name}"
            case "reset_limits":
                await self._queues.reset_limits(name)
                return f"resets the limits of the queue {name}"
            case "set_limits":
                given = {"limit": request.limit, "limit_per_key": request.limit_per_key}
                limits = {key: value for key, value in given.items() if value is not UNSET}
                await self._queues.set_limits(name, **limits)
                return f"gives the queue {name} " + " and ".join(f"{key}={value}" for key, value in limits.items())

    async def _change_schedule(self, request: ControlSchedule) -> str:
        if request.method == "pause":
            await self._schedules.pause(request.name)
        elif request.method == "resume":
            await self._schedules.resume(request.name)
        elif not await self._schedules.delete(request.name):
            raise RequestRefusedError(f"there is no schedule {request.name!r}")
        return f"{request.method}s the schedule {request.name}"
