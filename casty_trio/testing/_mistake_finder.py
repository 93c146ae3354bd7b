"""Finds two mistakes for `check_workflow`, also if they do not change the outcome of the scenario.

- The program's code calls a function such as ``datetime.now`` on the loop of ``run``. A profile function sees the call.
- A collection of ``self`` changes while ``run`` waits, and the replay has another object in its place. A fake is the same
  object in the replay, so steps may change it.
"""

import site
import sys
import sysconfig
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from types import FrameType
from typing import Final, NamedTuple, cast

from casty_trio._workflows.determinism_lint import REPLACEMENTS, describe_call
from casty_trio._workflows.loop.blocking_detection import is_exempt
from casty_trio._workflows.replay.execution import Execution

LIBRARY_FOLDERS: Final = (sysconfig.get_path("stdlib"), site.getusersitepackages(), *site.getsitepackages())

FUNCTIONS_BY_CODE: Final = {id(code): each for each in REPLACEMENTS if (code := getattr(each, "__code__", None))}

MAX_COLLECTIONS: Final = 1_000
"""The maximum number of collections that are watched in one workflow. The most deeply nested ones are left out."""


class _Snapshot(NamedTuple):
    collection: object
    items: list[object]  # it keeps them alive, so that their ids stay unique

    @property
    def has_changed(self) -> bool:
        return list(map(id, self.items)) != list(map(id, _items_of(self.collection)))


@dataclass
class _Watched:
    workflow: object = None
    snapshots: dict[str, _Snapshot] = field(default_factory=dict[str, _Snapshot])


class MistakeFinder:
    """Watches the executions in one run of a scenario. It implements `ExecutionObserver`.

    Attributes:
        mistakes: the error messages, each once.
        watches_calls: whether it uses the profile function, which makes ``run`` slower.
    """

    def __init__(self, *, watches_calls: bool) -> None:
        self.mistakes: dict[str, None] = {}
        self.watches_calls: bool = watches_calls
        self._watched: dict[Execution, _Watched] = {}
        self._changed: dict[tuple[type, str, str], tuple[Execution, object]] = {}  # by class, run id and expression
        self._packages: set[str] = set()

    def on_execution(self, execution: Execution) -> None:
        self._watched[execution] = _Watched()
        execution.run_loop = partial(self._run_loop, execution)

    def on_workflow(self, execution: Execution, workflow: object) -> None:
        self._packages.add(type(workflow).__module__.partition(".")[0])
        if execution in self._watched:  # otherwise, it is a dry run
            self._watched[execution].workflow = workflow

    def _run_loop(self, execution: Execution, change: Callable[[], object]) -> None:
        watched = self._watched[execution]
        run_id = execution.journal.run_id

        # The snapshots date from when `run` last started to wait, so `run` itself has not made these changes.
        for name, snapshot in watched.snapshots.items():
            if snapshot.has_changed:
                self._changed.setdefault((type(watched.workflow), run_id, name), (execution, snapshot.collection))

        self._run_with_profile(partial(execution.loop.run, change))
        watched.snapshots = _take_snapshots(watched.workflow)

        # A change is lost only if a replay has another object in that place. A fake stays the same object.
        for name, snapshot in watched.snapshots.items():
            changed_in, collection = self._changed.get((type(watched.workflow), run_id, name), (execution, None))
            if changed_in is not execution and collection is not snapshot.collection:
                text = (
                    f"a step of {type(watched.workflow).__name__} changes {name}, and a replay loses that change: return "
                    "the value, and let run keep it. If it is a fake or a cache, pass it to serve"
                )
                self.mistakes[text] = None

    def _run_with_profile(self, function: Callable[[], object]) -> None:
        if not self.watches_calls or sys.getprofile() is not None:  # a profiler in C could not be put back
            function()
            return
        sys.setprofile(self._on_profile_event)
        try:
            function()
        finally:
            sys.setprofile(None)

    def _on_profile_event(self, frame: FrameType, event: str, argument: object) -> None:
        if event == "c_call" and argument in REPLACEMENTS:
            self._on_call(argument, frame)
        elif event == "call" and (function := FUNCTIONS_BY_CODE.get(id(frame.f_code))) is not None:
            # A `Random` with a seed has the same methods as the generator of the module.
            is_same_object = frame.f_locals.get("self") is getattr(function, "__self__", None)
            if is_same_object and frame.f_back is not None:
                self._on_call(function, frame.f_back)

    def _on_call(self, function: object, caller: FrameType) -> None:
        package = str(caller.f_globals.get("__name__")).partition(".")[0]
        file = str(caller.f_globals.get("__file__"))
        is_library = package == "casty_trio" or file.startswith(LIBRARY_FOLDERS) or "site-packages" in file
        # Libraries put times and ids into their logs and messages, and the program cannot change that.
        if (is_library and package not in self._packages) or is_exempt(caller):
            return
        if caller.f_code.co_filename == "<string>" and caller.f_code.co_name == "__init__":  # a default of a dataclass
            caller = caller.f_back or caller
        self.mistakes[describe_call(function, caller.f_code.co_filename, caller.f_lineno)] = None


def _take_snapshots(workflow: object) -> dict[str, _Snapshot]:
    """Copy the collections in the attributes of a workflow. The keys are expressions such as ``self.seen['tea']``."""
    attributes: dict[str, object] = getattr(workflow, "__dict__", {})
    waiting = deque((f"self.{name}", value) for name, value in list(attributes.items()))
    snapshots: dict[str, _Snapshot] = {}
    seen: set[int] = set()
    while waiting and len(snapshots) < MAX_COLLECTIONS:
        name, value = waiting.popleft()
        if _is_collection(value) and id(value) not in seen:
            seen.add(id(value))
            items = _items_of(value)
            snapshots[name] = _Snapshot(value, items)
            pairs = zip(items[::2], items[1::2], strict=True) if isinstance(value, dict) else enumerate(items)
            waiting.extend((f"{name}[{key!r}]", item) for key, item in pairs if _is_collection(item))
    return snapshots


def _is_collection(value: object) -> bool:
    return issubclass(type(value), (list, dict, set, deque, tuple))


def _items_of(collection: object) -> list[object]:
    """Return the items of a collection; for a dict, each key followed by its value."""
    if isinstance(collection, dict):
        return [each for pair in list(cast("dict[object, object]", collection).items()) for each in pair]
    return list(cast("Collection[object]", collection))
