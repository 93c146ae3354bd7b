"""Decides from the stored samples whether something keeps growing.

After its warm-up, a series is cut into thirds. It *grows* if the lower quartile of the last third exceeds the upper quartile
of the first third by more than an allowance. So a peak during a deploy or on a busy machine does not count.
Each process is judged by itself, because a deploy would hide its leaks.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from statistics import quantiles
from typing import Any, Final, NamedTuple

WARM_UP: Final = 150
REPLY_WARM_UP: Final = 840
"""Seconds. The store keeps a reply for ten minutes beyond the timeout of its call."""

MIN_SAMPLES: Final = 9

ALLOWANCES: Final = {
    "MiB": (1, 4),
    "blocks": (1, 10_000),
    "files": (1, 16),
    "threads": (1, 10),
    "children": (1, 3),
    "tasks": (1, 30),
    "connections": (1, 5),
    "rows": (1.2, 10),
    "KiB": (1.5, 512),
}
"""A factor and a summand for each unit. Pools grow up to their limits, and dead rows wait for a vacuum."""


class Trend(NamedTuple):
    source: str
    name: str
    early: float
    late: float

    @property
    def grows(self) -> bool:
        factor, summand = ALLOWANCES[self.name.split()[-1]]
        return self.late > factor * self.early + summand


def trends(samples: Iterable[Any]) -> Iterator[Trend]:
    """Yield the trend of each series that is long enough."""
    starts: dict[str, float] = {}
    series: dict[tuple[str, str], list[float]] = defaultdict(list)
    for sample in samples:
        age = sample["time"] - starts.setdefault(sample["source"], sample["time"])
        for name, value in sample["values"].items():
            if age >= (REPLY_WARM_UP if name.startswith("casty_reply") else WARM_UP):
                series[sample["source"], name].append(value)
    for (source, name), values in sorted(series.items()):
        if len(values) >= MIN_SAMPLES:
            third = len(values) // 3
            yield Trend(source, name, quantiles(values[:third])[2], quantiles(values[-third:])[0])
