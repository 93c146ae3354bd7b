"""Jobs for the list of workflows. They fail while the variable ``MAIL_OUTAGE`` names a file that exists."""

import os
from contextlib import suppress
from pathlib import Path

from casty_trio import ClusterClient, ClusteredActorSystem, Job, Queue, job
from casty_trio.errors import StepFailedError

MAIL = Queue(name="mail", limit=5)


def deliver() -> None:
    if Path(os.environ["MAIL_OUTAGE"]).exists():
        raise ConnectionError("no mail server")


@job(queue=MAIL, attempts=1)
def send_invoice(order_id: int) -> None:
    deliver()


@job(queue=MAIL, attempts=1)
def send_reminder(order_id: int) -> None:
    deliver()


def serve(system: ClusteredActorSystem) -> None:
    system.serve(send_invoice)
    system.serve(send_reminder)


async def run_job(client: ClusterClient, function: Job[[int], None], customer: str, order_id: int) -> None:
    """Run a job until it has ended."""
    handle = await client.job(function, id=f"order-{order_id}", key=customer).start(order_id)
    with suppress(StepFailedError):
        await handle.result()
