"""The generated ids of jobs: 32 hexadecimal digits, of which the first 14 are a time in microseconds."""

from hashlib import sha256

from casty_trio._base.env import Env


def new_job_id(env: Env) -> str:
    """Return a random id that sorts by the current time."""
    return _time_digits(env.wall_time()) + env.token(9).hex()


def derived_job_id(time: float | None, *parts: object) -> str:
    """Return the id that each repetition of a caller gets. ``time`` is None if the repetitions share no time."""
    prefix = "" if time is None else _time_digits(time)
    return (prefix + sha256("\0".join(map(str, parts)).encode()).hexdigest())[:32]


def _time_digits(time: float) -> str:
    return f"{int(time * 1_000_000):014x}"
