"""Kills nodes and stores while clients change durable entities, and checks that no confirmed change is lost.

python -m tests.durable.engine.processes --store postgres --minutes 10
"""

import argparse
import logging
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import trio

from tests.durable.engine.processes.steps import Bank, run, run_transfers


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """The command line."""
    parser = argparse.ArgumentParser(
        "python -m tests.durable.engine.processes", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument("--store", choices=["sqlite", "postgres", "pgbouncer"], default="sqlite")
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--transfers", action="store_true", help="transfer money, and allow no failed ask")
    parser.add_argument("--seed", type=int, default=0, help="chooses the faults")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run for some minutes. A lost change is an exception."""
    options = parse(arguments)
    program: Callable[..., Awaitable[Bank[Any]]] = run_transfers if options.transfers else run
    bank = trio.run(program, options.store, 60 * options.minutes, options.seed, partial(print, flush=True))
    print(f"{dict(bank.fault_counts)}, {bank.clients!r}, no confirmed change is missing")


if __name__ == "__main__":
    logging.getLogger("casty_trio").setLevel("ERROR")  # warnings about killed nodes are expected
    main(sys.argv[1:])
