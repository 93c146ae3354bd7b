"""A job that ends with a bug fails the test, unless the test has seen that failure."""

from contextlib import nullcontext, suppress

import pytest

from casty_trio import ApplicationError, Workflow, job
from casty_trio.errors import StepFailedError
from casty_trio.testing import ActorFailures, CrashingSystem, TestSystem, UnexpectedFailureError, check_workflow


@job(attempts=2)
async def greet(user: str) -> None:
    raise ApplicationError(user) if user == "refused" else KeyError(user)


class SignUp(Workflow[bool, None]):
    async def run(self, catches: bool) -> None:
        with suppress(StepFailedError) if catches else nullcontext():
            await self.ctx.child(greet, greet.arguments("ann"))


@pytest.mark.anyio
@pytest.mark.parametrize("case", ["unseen", "result", "status", "info", "find", "allowed", "refused"])
async def test_only_an_unseen_bug_fails_the_test(case: str) -> None:
    expected = pytest.raises(UnexpectedFailureError, match="/greet/1 failed: KeyError")
    with expected if case in ("unseen", "status") else nullcontext(), ActorFailures() as failures:
        async with TestSystem() as system:
            system.serve(greet)
            handle = await system.job(greet, id="1").start(case)
            assert (await handle.info()).status != "failed" or case == "refused"
            await system.advance(60)
            if case == "result":
                with pytest.raises(StepFailedError):
                    await handle.result()
            elif case == "status":
                assert await handle.status() == "failed"
            elif case == "info":
                assert "KeyError" in (await handle.info()).reason
            elif case == "find":
                assert [each async for each in system.find(status="failed")]
            elif case == "allowed":
                failures.allow(KeyError)


@pytest.mark.anyio
@pytest.mark.parametrize("catches", [True, False])
async def test_failure_of_a_child_is_left_to_its_parent(catches: bool) -> None:
    with (
        nullcontext() if catches else pytest.raises(UnexpectedFailureError, match=r"/SignUp/1 .*StepFailed"),
        ActorFailures(),
    ):
        async with TestSystem() as system:
            system.serve(greet)
            system.serve(SignUp)
            await system.workflow(SignUp, "1").start(catches)
            await system.advance(60)


@pytest.mark.parametrize("reads", [True, False])
def test_unseen_bug_fails_check_workflow(reads: bool) -> None:
    async def scenario(system: CrashingSystem) -> object:
        system.serve(greet)
        handle = await system.job(greet, id="1").start("ann")
        await system.advance(600)
        return (await handle.info()).reason if reads else await handle.status()

    with nullcontext() if reads else pytest.raises(KeyError, match="This has ended /greet/1"):
        check_workflow(scenario)
