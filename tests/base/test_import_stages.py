"""A local program imports only the three lowest layers, and no name on the wire depends on the order of imports."""

import subprocess
import sys

import pytest

LOCAL_PROGRAM = """
import sys, anyio
from casty_trio import Actor, ActorSystem

class Tally(Actor):
    async def add(self, amount: int) -> int:
        return 40 + amount

async def main():
    async with ActorSystem() as system:
        assert await (await system.start(Tally)).add(2) == 42
        system.pubsub.publish("news", system.report())

anyio.run(main, backend="trio")
anyio.run(main, backend="asyncio")
print(*{name.split(".")[1] for name in sys.modules if name.startswith("casty_trio._")})
"""
WIRE_NAMES = """
import sys
{first}
from casty_trio import ClusterClient
import casty_trio.testing
from casty_trio._wire.serialization.types.type_names import wire_name
classes = [each for name, module in sys.modules.items() if name.startswith("casty_trio._") for each in vars(module).values()]
print(*(wire_name(each) for each in classes if isinstance(each, type) and each.__module__.startswith("casty_trio")))
"""


def output_of(program: str) -> set[str]:
    return set(subprocess.check_output([sys.executable, "-W", "error", "-c", program], text=True, timeout=50).split())


def test_local_program_imports_three_layers() -> None:
    assert output_of(LOCAL_PROGRAM) == {"_actors", "_base", "_wire"}


@pytest.mark.parametrize("first", ["import casty_trio.sql", "import casty_trio.stores", "import casty_trio.testing"])
def test_wire_names_do_not_depend_on_the_first_import(first: str) -> None:
    assert output_of(WIRE_NAMES.format(first=first)) == output_of(WIRE_NAMES.format(first=""))


def test_classes_in_events_have_their_public_module_before_the_second_stage() -> None:
    program = "from casty_trio.events import Member, MemberStatus; print(Member.__module__, MemberStatus.__module__)"
    assert output_of(program) == {"casty_trio.events"}


def test_pytest_plugin_does_not_import_the_package() -> None:
    assert "casty_trio" not in output_of("import sys, _casty_trio_pytest; print(*sys.modules)")
