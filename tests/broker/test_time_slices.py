"""A long job yields often on an idle event loop, and keeps its share of a busy one."""

import asyncio

import pytest

from tierd.broker.common.tasks import iter_slices


@pytest.mark.parametrize(("client_s", "turns"), [(0, [1] * 11), (10, [1, 5, 5])])
def test_job_works_for_half_as_long_as_it_has_waited(client_s, turns, monkeypatch):
    """A slice takes a second, and the clients take *client_s* in each iteration of the loop."""
    now_s, slices_per_turn, items = 0, [0], []
    monkeypatch.setattr("time.thread_time", lambda: now_s)

    def serve_clients():
        nonlocal now_s
        now_s += client_s
        slices_per_turn.append(0)
        asyncio.get_running_loop().call_soon(serve_clients)

    async def work():
        nonlocal now_s
        asyncio.get_running_loop().call_soon(serve_clients)
        async for piece in iter_slices(range(21), 2):
            now_s += 1
            slices_per_turn[-1] += 1
            items.extend(piece)
        return list(slices_per_turn)

    assert (asyncio.run(work()), items) == (turns, list(range(21)))
