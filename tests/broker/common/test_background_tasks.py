"""Background tasks that outlive their caller."""

import asyncio

import pytest

from tierd.base.errors import TierdError
from tierd.broker.common.tasks import BackgroundTasks


class Work:
    def __init__(self) -> None:
        self.gate = asyncio.Event()
        self.done = False

    async def run(self, error: Exception | None = None) -> str:
        await self.gate.wait()
        self.done = True
        if error is not None:
            raise error
        return "made"


def test_work_completes_after_its_caller_is_cancelled() -> None:
    async def scenario() -> None:
        tasks, work = BackgroundTasks(), Work()
        waiting = asyncio.create_task(tasks.run_shielded(work.run()))
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        work.gate.set()
        await tasks.drain()
        assert work.done

    asyncio.run(scenario())


@pytest.mark.parametrize(("error", "heard"), [(TierdError("full"), 0), (OSError(5, "disk"), 0), (KeyError("fault"), 1)])
def test_only_unexpected_errors_are_reported(error: Exception, heard: int) -> None:
    async def scenario() -> None:
        faults: list[BaseException] = []
        tasks, work = BackgroundTasks(faults.append), Work()
        work.gate.set()
        with pytest.raises(type(error)):
            await tasks.run_shielded(work.run(error))
        await tasks.drain()
        assert faults == [error] * heard

    asyncio.run(scenario())


def test_errors_go_to_the_loop_exception_handler_by_default() -> None:
    async def scenario() -> None:
        reported: list[object] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context["exception"]))
        tasks, work, fault = BackgroundTasks(), Work(), KeyError("fault")
        work.gate.set()
        tasks.spawn(work.run(fault))
        await tasks.drain()
        assert reported == [fault]

    asyncio.run(scenario())


def test_drain_cancels_tasks_after_its_timeout() -> None:
    async def scenario() -> None:
        tasks, work = BackgroundTasks(), Work()
        task = tasks.spawn(work.run())
        await tasks.drain(timeout_s=0.01)
        assert task.cancelled()
        assert not work.done

    asyncio.run(scenario())
