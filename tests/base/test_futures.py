import asyncio
import gc

import pytest

from tierd.base.errors import RemoteUnavailable
from tierd.base.futures import shield


async def fail_soon():
    await asyncio.sleep(0)
    raise RemoteUnavailable("the bucket is unreachable")


def test_error_after_the_caller_is_cancelled_does_not_reach_the_exception_handler():
    reported = []

    async def run():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
        task = asyncio.create_task(fail_soon())
        shield(task).cancel()
        await asyncio.wait([task])
        assert not task.cancelled()

    asyncio.run(run())
    gc.collect()
    assert reported == []


def test_caller_gets_the_result_the_error_or_the_cancellation():
    async def run():
        assert await shield(asyncio.create_task(asyncio.sleep(0, "result"))) == "result"
        with pytest.raises(RemoteUnavailable):
            await shield(asyncio.create_task(fail_soon()))
        outer = shield(task := asyncio.create_task(fail_soon()))
        task.cancel()
        await asyncio.wait([outer])
        assert outer.cancelled()

    asyncio.run(run())
