"""Measures all patterns on one framework.

python -m tests.tools.bench.programs.savina {casty_trio,trio,pykka} {plain,await}
"""

import gc
import sys

import trio

from tests.tools.bench.programs.measuring import WARM_UP, Result, print_result
from tests.tools.bench.programs.savina.frameworks import FRAMEWORKS
from tests.tools.bench.programs.savina.patterns import SIZES


async def main(framework: str, kind: str) -> None:
    measure, yields = FRAMEWORKS[framework], {"plain": False, "await": True}[kind]
    result: Result = {}
    for pattern, size in SIZES.items():
        await measure(pattern, WARM_UP, yields=yields)
        gc.collect()
        result[f"{pattern.__name__}_per_s"] = await measure(pattern, size, yields=yields)
    print_result(result)


if __name__ == "__main__":
    trio.run(main, sys.argv[1], sys.argv[2])
