from collections.abc import Callable

from tests.tools.soak.growth import trends


def grows(rows_at: Callable[[int], int]) -> bool:
    [trend] = trends({"source": "store", "time": time, "values": {"a rows": rows_at(time)}} for time in range(0, 3600, 10))
    return trend.grows


def test_table_that_gains_a_row_each_minute_grows() -> None:
    assert grows(lambda time: time // 60)


def test_table_with_a_plateau_and_a_late_peak_does_not_grow() -> None:
    assert not grows(lambda time: 5000 if time > 3300 else min(time, 100))
