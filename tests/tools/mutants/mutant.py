"""`Mutant`, and the functions with which the table creates mutants."""

from collections.abc import Iterable
from typing import NamedTuple

from tests.tools.mutants.editing import Change


class Mutant(NamedTuple):
    """One way to break a guarantee.

    Attributes:
        name: the guarantee, with a suffix if it has several mutants, such as ``S2-left``.
        breaks: the wrong behaviour that results.
        test: the id of the test that must fail.
        changes: the edits.
    """

    name: str
    breaks: str
    test: str
    changes: tuple[Change, ...]

    @property
    def guarantee(self) -> str:
        """The number of the guarantee in docs/reference/semantics/."""
        return self.name.partition("-")[0]


def mutant(name: str, breaks: str, test: str, *changes: tuple[str, str, str]) -> Mutant:
    """Create a mutant. ``test`` is relative to tests/, and each change has the three fields of a `Change`."""
    return Mutant(name, breaks, f"tests/{test}", tuple(Change(*change) for change in changes))


def also_simulated(mutants: Iterable[Mutant], names: Iterable[str], test: str) -> list[Mutant]:
    """Copy the mutants with these names, for a random simulation that has to find them, too."""
    by_name = {each.name: each for each in mutants}
    return [by_name[name]._replace(name=f"{name}-simulated", test=f"tests/{test}") for name in names]
