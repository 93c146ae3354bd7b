"""The first run of an agent does not block its node with imports."""

from pathlib import Path

from tests.helpers.run_program import run_program

PROGRAM = """
import sys

from pydantic_ai import Agent

from casty_trio.pydantic_ai import CastyDurability

for model in ("openai:gpt-5", "known-only-to-a-resolver:large"):
    Agent(model, name="support", capabilities=[CastyDurability()])
print("openai" in sys.modules, "genai_prices.data" in sys.modules)
"""


def test_agent_with_the_name_of_a_model_loads_its_libraries_when_it_is_defined(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    assert run_program(program) == "True True\n"
