"""Tasks, task groups and the asyncio interface of the transfer scheduler."""

import asyncio
import itertools
import threading
import weakref

import pytest

from tierd.base.errors import RemoteUnavailable
from tierd.remote.transfer import task_group
from tierd.remote.transfer.priority import Priority, current_priority
from tierd.remote.transfer.scheduler import TransferScheduler

WAIT_S = 20


@pytest.fixture
def transfers():
    return TransferScheduler()


def test_parents_in_all_slots_can_wait_for_their_children(transfers):
    all_running = threading.Barrier(transfers.width)

    def parent(_):
        all_running.wait(WAIT_S)
        return transfers.group().submit(current_priority).result(WAIT_S)

    with transfers.group(Priority.BULK) as group:
        assert set(group.imap(parent, range(2 * transfers.width))) == {Priority.BULK}


def test_busy_priority_queues_its_own_tasks_only(transfers):
    finish = threading.Event()
    with transfers.group(Priority.BULK) as uploads:
        for _ in range(transfers.width):
            uploads.submit(finish.wait, WAIT_S)
        queued = uploads.submit(int)
        assert transfers.group(Priority.CONSUMER).submit(int).result(WAIT_S) == 0
        assert not queued.done()
        finish.set()
    assert queued.done()


def test_max_running_limits_a_group(transfers):
    pair, running, seen = threading.Barrier(2), set(), []

    def work(number):
        running.add(number)
        pair.wait(WAIT_S)
        seen.append(len(running))
        pair.wait(WAIT_S)
        running.remove(number)

    with transfers.group(max_running=2) as group:
        for number in range(20):
            group.submit(work, number)
    assert seen == [2] * 20


@pytest.mark.parametrize("method", ["imap", "imap_unordered"])
def test_mapping_reads_its_input_lazily(transfers, method):
    numbers = itertools.count()
    with transfers.group() as group:
        results = getattr(group, method)(str, numbers, window=4)
        assert next(results) in "0123"
        results.close()
    assert next(numbers) == 4


def test_imap_keeps_the_order_and_imap_unordered_does_not_wait(transfers):
    finish = threading.Event()

    def work(number):
        assert number or finish.wait(WAIT_S)
        return number

    with transfers.group() as group:
        results = group.imap_unordered(work, range(9), window=2)
        assert list(itertools.islice(results, 8)) == list(range(1, 9))
        finish.set()
        assert list(results) == [0]
        assert list(group.imap(work, range(200))) == list(range(200))


def test_error_cancels_queued_tasks_and_waits_for_running_ones(transfers):
    started, finish = threading.Event(), threading.Event()
    group = transfers.group(max_running=1)
    running = group.submit(lambda: started.set() or finish.wait(WAIT_S))
    queued = [group.submit(int) for _ in range(3000)]
    queued[-1].add_done_callback(lambda _: finish.set())
    started.wait(WAIT_S)
    with pytest.raises(KeyError), group:
        raise KeyError
    assert running.result(0) is True
    assert all(future.cancelled() for future in queued)


def test_idle_thread_exits_and_does_not_keep_the_result(transfers, monkeypatch):
    monkeypatch.setattr(task_group, "_IDLE_S", 0.5)
    freed = threading.Event()
    thread, result = transfers.group().submit(lambda: (threading.current_thread(), {1})).result(WAIT_S)
    alive_when_freed = []
    weakref.finalize(result, lambda: (alive_when_freed.append(thread.is_alive()), freed.set()))
    del result
    assert freed.wait(WAIT_S)
    thread.join(WAIT_S)
    assert (alive_when_freed, thread.is_alive()) == ([True], False)
    assert transfers.group().submit(int).result(WAIT_S) == 0


def test_task_fails_with_a_retriable_error_if_no_thread_can_start(transfers, monkeypatch):
    def refuse(_):
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch, transfers.group() as group:
        patch.setattr(threading.Thread, "start", refuse)
        futures = [group.submit(int) for _ in range(2 * transfers.width)]
    assert all(isinstance(future.exception(0), RemoteUnavailable) for future in futures)
    assert transfers.group().submit(int).result(WAIT_S) == 0


def test_for_each_is_bounded_and_finishes_running_items_after_an_error(transfers):
    started, finished = [], []

    async def work(number):
        started.append(number)
        if number == 0:
            raise KeyError
        finished.append(await transfers.run(lambda: number))

    with pytest.raises(KeyError):
        asyncio.run(transfers.for_each(range(1000), work))
    assert started == list(range(transfers.width))
    assert sorted(finished) == started[1:]
