"""The stream of `streams` with a buffer. It has its own module, so that `streams` also runs with a baseline without buffers.

python -m tests.tools.bench.programs.buffered_stream {local,direct,delayed,serve}
"""

from collections.abc import AsyncIterator

from casty_trio import reentrant
from tests.tools.bench.programs.streams import Numbers, main


class BufferedNumbers(Numbers):
    @reentrant(buffer=256)
    async def count(self, end: int) -> AsyncIterator[int]:
        for number in range(end):
            yield number


if __name__ == "__main__":
    main(BufferedNumbers, "tests.tools.bench.programs.buffered_stream")
