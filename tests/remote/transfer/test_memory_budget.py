"""The memory budget of transfers."""

from concurrent.futures import ThreadPoolExecutor, wait

from tierd.remote.transfer.priority import Priority
from tierd.remote.transfer.scheduler import MemoryBudget


def test_a_quarter_of_the_budget_is_kept_for_consumers():
    budget = MemoryBudget(100)
    assert [budget.try_reserve(25, Priority.BULK) is not None for _ in range(4)] == [True, True, True, False]
    assert [budget.try_reserve(10, Priority.CONSUMER) is not None for _ in range(3)] == [True, True, False]


def test_each_priority_can_hold_one_reservation_of_any_size():
    budget = MemoryBudget(100)
    with budget.reserve(100, Priority.CONSUMER), budget.reserve(500, Priority.BULK):
        assert budget.try_reserve(1, Priority.BULK) is None
    assert budget.used_bytes == 0


def test_releasing_twice_frees_the_memory_once():
    budget = MemoryBudget(100)
    budget.reserve(10)
    with budget.reserve(20) as reservation:
        reservation.release()
    assert budget.used_bytes == 10


def test_large_waiter_is_not_overtaken_by_small_ones():
    budget = MemoryBudget(100)
    budget.reserve(5, Priority.BACKGROUND)
    held = budget.reserve(50, Priority.BULK)
    with ThreadPoolExecutor(1) as thread:
        large = thread.submit(budget.reserve, 60, Priority.BULK)
        try:
            for _ in range(2000):
                if budget.try_reserve(0, Priority.BULK) is None:
                    break
                wait([large], 0.01)
            assert budget.try_reserve(1, Priority.BULK) is None
            assert budget.try_reserve(1, Priority.BACKGROUND) is None
            assert not large.done()
        finally:
            held.release()
        assert large.result(20).size_bytes == 60
    assert budget.used_bytes == 65
