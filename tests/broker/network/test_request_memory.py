"""The request memory pool: its bound holds, every request completes, and small requests are not blocked."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tierd.broker.network.receiver import RequestMemoryPool
from tierd.protocol.frame_buffer import INITIAL_CAPACITY_BYTES, LENGTH_BYTES, STEADY_CAPACITY_BYTES

MIB = 1024 * 1024
LARGEST = 100 * MIB


def new_pool(limit_bytes: int = 256 * MIB) -> RequestMemoryPool[str]:
    return RequestMemoryPool(limit_bytes, LARGEST)


@pytest.mark.parametrize("limit", [LARGEST, 200 * MIB, 256 * MIB, 1024 * MIB])
def test_bound_stays_within_the_limit_if_it_exceeds_the_largest_request(limit: int) -> None:
    assert new_pool(limit).bound_bytes <= max(limit, LARGEST + LENGTH_BYTES + limit // 4)


@given(
    st.lists(st.one_of(st.integers(1, 3 * MIB), st.integers(1, LARGEST)), min_size=1, max_size=60),
    st.sampled_from([LARGEST, 200 * MIB, 256 * MIB]),
    st.randoms(use_true_random=False),
)
def test_every_request_completes_within_the_bound(sizes: list[int], limit: int, rng: random.Random) -> None:
    pool: RequestMemoryPool[int] = RequestMemoryPool(limit, LARGEST)
    capacity = dict.fromkeys(range(len(sizes)), INITIAL_CAPACITY_BYTES)
    runnable = list(capacity)
    while capacity:
        assert runnable, "deadlock"
        owner = rng.choice(runnable)
        needed = sizes[owner] + LENGTH_BYTES
        if capacity[owner] >= needed:
            del capacity[owner]
            runnable.remove(owner)
            pool.release(owner)
            runnable += pool.admit_waiters()
            continue
        wanted = needed if pool.has_reservation(owner) else min(needed, 2 * capacity[owner])
        if pool.grow(owner, wanted, needed):
            capacity[owner] = wanted
        else:
            runnable.remove(owner)
        assert pool.used_bytes <= pool.bound_bytes
    assert pool.used_bytes == pool.waiting == 0


def test_stalled_large_requests_leave_reservations_for_small_ones() -> None:
    pool = new_pool()
    for number in range(900):
        capacity = INITIAL_CAPACITY_BYTES
        while capacity < 512 * 1024 and pool.grow(f"huge {number}", 2 * capacity, 90 * MIB):
            capacity *= 2
    assert pool.waiting > 500
    for number in range(100):
        assert pool.grow(f"small {number}", 2 * INITIAL_CAPACITY_BYTES, 256 * 1024)
    assert pool.grow("a batch of a mebibyte", STEADY_CAPACITY_BYTES, MIB)


def test_smallest_is_admitted_first_and_the_large_reservation_is_fifo() -> None:
    pool = new_pool()
    assert all(pool.grow(f"{n}", 2 * STEADY_CAPACITY_BYTES, 90 * MIB) for n in range(124))
    assert pool.grow("large", 2 * STEADY_CAPACITY_BYTES, 90 * MIB)
    assert pool.has_reservation("large")
    assert pool.grow("reserving", 2 * STEADY_CAPACITY_BYTES, 32 * MIB)
    for name, size in {"first": 95 * MIB, "second": 94 * MIB, "medium": 20 * MIB, "small": 10 * MIB}.items():
        assert not pool.grow(name, 2 * STEADY_CAPACITY_BYTES, size)
        assert pool.is_waiting(name)
    pool.release("reserving")
    assert pool.admit_waiters() == ["small", "medium"]
    pool.release("large")
    assert pool.admit_waiters() == ["first"]
    assert pool.is_waiting("second")


def test_optional_growth_is_denied_when_memory_is_scarce() -> None:
    pool = new_pool()
    assert pool.try_grow_optional("busy", STEADY_CAPACITY_BYTES)
    assert pool.grow("large", 61 * MIB + 3 * STEADY_CAPACITY_BYTES, 90 * MIB)
    assert not pool.try_grow_optional("another", STEADY_CAPACITY_BYTES)
    assert pool.grow("another", STEADY_CAPACITY_BYTES, STEADY_CAPACITY_BYTES)


def test_resize_frees_memory() -> None:
    pool = new_pool()
    assert pool.grow("one", MIB, MIB)
    pool.resize("one", STEADY_CAPACITY_BYTES)
    assert pool.used_bytes == STEADY_CAPACITY_BYTES - INITIAL_CAPACITY_BYTES
    assert pool.has_allocation("one")
    pool.resize("one", INITIAL_CAPACITY_BYTES)
    assert not pool.has_allocation("one")
    assert pool.used_bytes == 0
