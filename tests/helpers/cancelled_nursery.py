"""Code of a program that fails while it is cancelled."""

import anyio


async def fail_when_cancelled(error: BaseException | None = None) -> None:
    """Wait until the caller is cancelled. Then Trio raises the cancellation in a group with the error."""

    async def fail() -> None:
        try:
            await anyio.sleep_forever()
        finally:
            raise error or OSError("lost")

    async with anyio.create_task_group() as nursery:
        nursery.start_soon(fail)
        await anyio.sleep_forever()
