"""The statements about Ray, run on Ray."""

import asyncio
import importlib
import os
import time
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import psutil
import pytest

ray: Any = importlib.import_module("ray")  # type checkers may run without it


class PlainCounter:
    def __init__(self, total: int = 0) -> None:
        self._total = total

    def add(self, amount: int) -> int:
        self._total += amount
        return self._total

    def wait(self, seconds: float) -> None:
        time.sleep(seconds)

    def fail(self) -> None:
        raise KeyError

    def crash(self) -> None:
        os._exit(1)

    def process_id(self) -> int:
        return os.getpid()

    def clear(self, items: list[int]) -> None:
        items.clear()

    def apply(self, function: Callable[[int], int]) -> int:
        return function(self._total)


class PlainWorker:
    def __init__(self) -> None:
        self._log: list[str] = []

    async def work(self) -> list[str]:
        self._log.append("start")
        await asyncio.sleep(1)
        self._log.append("end")
        return self._log

    async def count(self, limit: int) -> AsyncIterator[int]:
        for number in range(limit):
            yield number

    async def read_log(self) -> list[str]:
        return self._log


Counter = ray.remote(PlainCounter)  # as a decorator, it would hide the types of the methods
Worker = ray.remote(PlainWorker)


@pytest.fixture(scope="module", autouse=True)
def local_ray() -> Iterator[None]:
    ray.init(num_cpus=2, resources={"camera": 1}, include_dashboard=False, object_store_memory=100_000_000)
    yield
    ray.shutdown()


def test_start_and_call() -> None:
    counter = Counter.remote(5)
    assert ray.get(counter.add.remote(1)) == 6


def test_call_without_waiting() -> None:
    counter = Counter.remote()
    counter.add.remote(1)
    assert ray.get(counter.add.remote(0)) == 1


def test_restart() -> None:
    counter = Counter.options(max_restarts=3).remote(5)
    ray.get(counter.add.remote(1))
    with pytest.raises(ray.exceptions.RayActorError):
        ray.get(counter.crash.remote())
    assert ray.get(counter.add.options(max_task_retries=-1).remote(0)) == 5


def test_limit_of_waiting_calls() -> None:
    counter = Counter.options(max_pending_calls=1).remote()
    counter.wait.remote(1)
    with pytest.raises(ray.exceptions.PendingCallsLimitExceeded):
        counter.add.remote(1)


def test_one_actor_for_each_name() -> None:
    counters = [Counter.options(name=name, get_if_exists=True).remote() for name in ("ann", "ann", "bob")]
    assert [ray.get(counter.add.remote(1)) for counter in counters] == [1, 2, 1]


def test_pool() -> None:
    pool = ray.util.ActorPool([Counter.remote(), Counter.remote()])
    assert list(pool.map(lambda counter, amount: counter.add.remote(amount), [1, 1])) == [1, 1]


def test_kill() -> None:
    counter = Counter.remote()
    ray.get(counter.add.remote(0))
    call = counter.wait.remote(3600)
    ray.kill(counter)
    with pytest.raises(ray.exceptions.RayActorError):
        ray.get(call)


def test_two_concurrent_calls() -> None:
    worker = Worker.remote()
    logs = ray.get([worker.work.remote(), worker.work.remote()])
    assert logs[1] == ["start", "start", "end", "end"]


def test_exception_of_a_call() -> None:
    counter = Counter.options(max_restarts=3).remote()
    counter.add.remote(1)
    with pytest.raises(KeyError):
        ray.get(counter.fail.remote())
    assert ray.get(counter.add.remote(0)) == 1


def test_changed_argument() -> None:
    counter = Counter.remote()
    items = [1]
    ray.get(counter.clear.remote(items))
    assert items == [1]


def test_actor_without_a_handle() -> None:
    counter = Counter.remote()
    process = psutil.Process(ray.get(counter.process_id.remote()))
    del counter
    process.wait(30)


def test_processes_of_actors() -> None:
    counters = [Counter.remote(), Counter.remote()]
    assert len({os.getpid(), *ray.get([counter.process_id.remote() for counter in counters])}) == 3


def test_function_as_an_argument() -> None:
    counter = Counter.remote(5)
    assert ray.get(counter.apply.remote(lambda total: total * 2)) == 10


def test_only_there_object_store() -> None:
    counter = Counter.remote()
    assert ray.get(counter.add.remote(ray.put(7))) == 7


def test_only_there_scheduling_by_resources() -> None:
    first = Counter.options(resources={"camera": 1}).remote()
    ray.get(first.add.remote(1))
    second = Counter.options(resources={"camera": 1}).remote()
    call = second.add.remote(1)
    with pytest.raises(ray.exceptions.GetTimeoutError):
        ray.get(call, timeout=3)
    ray.kill(first)
    assert ray.get(call) == 1


def test_limit_of_concurrent_calls() -> None:
    worker = Worker.options(max_concurrency=2).remote()
    assert ray.get([worker.work.remote() for _ in range(3)])[-1][:3] == ["start", "start", "end"]


def test_cancel_a_call() -> None:
    worker = Worker.remote()
    call = worker.work.remote()
    while not ray.get(worker.read_log.remote()):  # the calls of an async actor start in any order
        pass
    ray.cancel(call)
    assert ray.get(worker.work.remote()) == ["start", "start", "end"]


def test_generator() -> None:
    worker = Worker.remote()
    assert [ray.get(each) for each in worker.count.remote(3)] == [0, 1, 2]
