"""The time of imports in new processes: of the package, of the package with its client, and of its libraries alone.

python -m tests.bench.programs.importing
"""

import os
import subprocess
import sys

from tests.bench.programs.measuring import print_result

IMPORTS = {
    "libraries_ms": "import trio, anyio, msgspec, cattrs",
    "package_ms": "import casty_trio",
    "client_ms": "from casty_trio import ClusterClient",
}

TURNS = 5
"""Each import runs so often, and the fastest one counts. The first one may have to compile the modules."""


def milliseconds(statement: str) -> float:
    program = f"import time; start = time.perf_counter(); {statement}; print(time.perf_counter() - start)"
    keeps_compiled_code = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
    return 1000 * float(subprocess.check_output([sys.executable, "-c", program], env=keeps_compiled_code))


if __name__ == "__main__":
    turns = [{key: milliseconds(statement) for key, statement in IMPORTS.items()} for _ in range(TURNS)]
    print_result({key: min(turn[key] for turn in turns) for key in IMPORTS})
