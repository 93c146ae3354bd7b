"""Runs the releases of a program one after another in one process, as if each had its own."""

import sys
import textwrap
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import ModuleType
from typing import Any

from casty_trio import Entity
from casty_trio._wire.serialization.types import type_names
from casty_trio.stores import StateStore
from casty_trio.testing import TestSystem

IMPORTS = """
import enum, typing, attrs, msgspec, pydantic
from dataclasses import dataclass, field
from casty_trio import Entity, Workflow, job, message, step
"""


def load(source: str, name: str = "deployed") -> Any:
    """Import a release as the module ``name``, and forget the previous release."""
    for wire_name in [each for each, cls in type_names._named.items() if cls.__module__.startswith("deployed")]:
        del type_names._named[wire_name]
    for old in [each for each in sys.modules if each.startswith("deployed")]:
        del sys.modules[old]
    module = sys.modules[name] = ModuleType(name)
    exec(compile(IMPORTS + textwrap.dedent(source), name, "exec", dont_inherit=True), vars(module))  # noqa: S102
    return module


def entity_classes(module: Any) -> list[Any]:
    return [each for each in vars(module).values() if isinstance(each, type) and Entity in each.__mro__[1:]]


@asynccontextmanager
async def running(store: StateStore, *classes: Any) -> AsyncIterator[TestSystem]:
    async with TestSystem(store=store) as system:
        for cls in classes:
            system.serve(cls)
        yield system


async def deploy(store: StateStore, source: str, method: str = "use", *, module: str = "deployed") -> Any:
    """Run a release for one call of each entity class, and return the result of the last one."""
    classes = entity_classes(load(source, module))
    async with running(store, *classes) as system:
        return [await getattr(system.entity(cls, "ann"), method)() for cls in classes][-1]
