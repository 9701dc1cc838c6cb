"""Fetching waits for uploads that make progress."""

import asyncio
from types import SimpleNamespace as Stub

from tierd.broker.partitions.disk_throttle import DiskThrottle
from tierd.config.topic_settings import GIB, TopicSettings
from tierd.mirror.fetch_limits import FetchLimits
from tierd.mirror.service import STALLED_MS, LocalTail


class Partitions(list):
    now_ms = 0

    def __init__(self, *partitions):
        super().__init__(partitions)
        self.clock = Stub(monotonic_ms=lambda: self.now_ms)


def partition(name, *, closed=0, last_stable=None):
    """Each closed segment has one offset and 1 GiB."""
    log = Stub(
        settings=TopicSettings(),
        last_stable=closed if last_stable is None else last_stable,
        closed=lambda: [Stub(size_bytes=GIB, next_base=base + 1) for base in range(closed)],
    )
    return Stub(id=name, tiered=True, offline=False, copied_to=None, log=log)


def build(partitions):
    limits = FetchLimits(partitions.clock, lambda: None, DiskThrottle((), partitions.clock, None, 0))
    tail = LocalTail(Stub(partitions=partitions), limits)

    async def may_fetch():
        limits.fetched_bytes += GIB
        tail.check()
        request = asyncio.ensure_future(limits.request().__aenter__())
        await asyncio.sleep(0)
        return request.done() and request.result() is None

    return lambda: asyncio.run(may_fetch())


def test_fetching_waits_for_uploads_but_not_for_an_outage():
    partitions = Partitions(partition("a", closed=3))
    may_fetch = build(partitions)
    assert not may_fetch()
    partitions.now_ms += STALLED_MS
    assert may_fetch()


def test_fetching_resumes_when_the_backlog_is_uploaded():
    partitions = Partitions(partition("a", closed=3))
    may_fetch = build(partitions)
    partitions.now_ms += STALLED_MS
    partitions[0].copied_to = 1
    assert not may_fetch()
    partitions[0].copied_to = 2
    assert may_fetch()


def test_open_transaction_does_not_hold_up_the_fetching_of_its_marker():
    may_fetch = build(Partitions(partition("a", closed=3, last_stable=0)))
    assert may_fetch()
