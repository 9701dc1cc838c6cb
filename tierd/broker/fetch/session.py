"""One incremental fetch session, and which of its partitions a request has to read. Event loop thread only.

A partition is *idle* while a read of it would add nothing to the response. It is then registered with its `Partition`,
whose next `wake` makes it *pending* again. A request reads only the pending partitions, so its cost does not depend on
the size of the session. The response must equal that of a read of all partitions, so these events end the idle state:

    Event                                              Noticed by
    An offset or the leader epoch changes; a deletion  `Partition.wake`
    The client sends new fetch parameters              `update`
    The ACLs change, or another client takes over      `revalidate`
    The session is closed or evicted                   `close`

`revalidate` also checks all partitions once a second, so a change without a `wake` is late, but never missed.
"""

import weakref
from collections.abc import Callable, Iterable, Mapping
from itertools import count
from operator import attrgetter
from typing import Final

from tierd.broker.partitions.partition import Partition
from tierd.wire.fetch import FetchPartition, FetchRequest, PartitionFetched
from tierd.wire.primitives import TopicKey

REVALIDATE_MS: Final = 1_000
_FIRST_EPOCH: Final = 1

Key = tuple[TopicKey, int]
Rank = tuple[bool, int, int]
"""Eviction priority, lowest first: whether it is a follower's session, the partition count, the id."""
TopicRequests = list[tuple[TopicKey, list[FetchPartition]]]


class CachedPartition:
    """One partition of a session: the client's fetch parameters and the offsets last sent to it."""

    __slots__ = ("high_watermark", "idle_in", "log_start", "name", "position", "topic", "want")

    def __init__(self, topic: TopicKey, want: FetchPartition, name: str | None) -> None:
        self.topic = topic
        self.want = want
        self.name = name
        """The topic's name when the client first requested it; None if the topic id was unknown."""
        self.high_watermark = -1
        self.log_start = -1
        self.position = 0
        """Its place in a response. The partition that has returned records longest ago comes first."""
        self.idle_in: tuple[FetchSession, Partition] | None = None
        """None while it is pending, so a closed session has no reference cycle."""

    def on_change(self) -> None:
        """Implements `IdleReader`."""
        if self.idle_in is not None:
            self.idle_in[0].mark_pending(self, may_be_idle=False)

    def update_sent(self, row: PartitionFetched) -> bool:
        """Record *row* as sent, and return whether it contains anything new for the client."""
        high = -1 if row.high_watermark is None else row.high_watermark
        start = -1 if row.log_start is None else row.log_start
        changed = row.records_length > 0 or high != self.high_watermark or start != self.log_start or row.error != 0
        # After an error, always include the partition in the next response.
        self.high_watermark, self.log_start = -1 if row.error else high, start
        return changed


class FetchSession:
    """The partitions that one client fetches."""

    def __init__(self, session_id: int, *, privileged: bool, by_id: bool, now_ms: int) -> None:
        self.id = session_id
        self.privileged = privileged
        """Whether the session belongs to a follower."""
        self.by_id = by_id
        """Whether topics are identified by id."""
        self.created_ms = self.used_ms = now_ms
        self.epoch = _FIRST_EPOCH
        """Expected in the next request."""
        self.partitions: dict[Key, CachedPartition] = {}
        self.size = 0
        """The partition count at its last use."""
        self.changes = 0
        """How often a partition has become pending."""
        self.waiters: dict[Callable[[], None], None] = {}
        """They are called whenever that happens."""
        self._pending: dict[CachedPartition, bool] = {}
        """The value is whether to check if it is idle. One that has just changed is read without that."""
        self._positions = count()
        self._is_closed = False
        self._validated_ms = now_ms
        self._permissions: weakref.ref[object] | None = None

    @property
    def rank(self) -> Rank:
        return self.privileged, self.size, self.id

    def update(self, request: FetchRequest, names: Mapping[bytes, str]) -> None:
        """Apply the partitions that *request* adds, changes and forgets. *names* maps topic ids to names."""
        for topic, rows in request.topics:
            name = topic if isinstance(topic, str) else names.get(topic)
            for want in rows:
                cached = self.partitions.get((topic, want.partition))
                if cached is None:
                    cached = self.partitions[topic, want.partition] = CachedPartition(topic, want, name)
                    cached.position = next(self._positions)
                    self._pending[cached] = True
                else:
                    cached.want = want
                    self.mark_pending(cached)
        for topic, indexes in request.forgotten:
            for index in indexes:
                if (forgotten := self.partitions.pop((topic, index), None)) is not None:
                    self.mark_pending(forgotten)
                    del self._pending[forgotten]

    def update_sent(self, topic: TopicKey, row: PartitionFetched) -> bool:
        """Return whether the response must include *row*. A partition with records moves to the end, for fairness."""
        cached = self.partitions.get((topic, row.partition))
        if cached is None:
            return True  # A later request removed it.
        if row.records_length:
            cached.position = next(self._positions)
        return cached.update_sent(row)

    def revalidate(self, permissions: object | None) -> None:
        """Call this for each request, with the client's `ClientPermissions`, which are replaced when ACLs change."""
        known = None if self._permissions is None else self._permissions()
        if permissions is known and self.used_ms - self._validated_ms < REVALIDATE_MS:
            return
        self._permissions = None if permissions is None else weakref.ref(permissions)
        self._validated_ms = self.used_ms
        self._mark_all_pending()

    def close(self) -> None:
        """Unregister from the partitions. A request that is still waiting reads all of them from now on."""
        self._is_closed = True
        self._mark_all_pending()

    def mark_pending(self, cached: CachedPartition, *, may_be_idle: bool = True) -> None:
        if cached.idle_in is None:
            return
        cached.idle_in[1].remove_idle_reader(cached)
        cached.idle_in = None
        self._pending[cached] = may_be_idle
        self.changes += 1
        for wake in self.waiters:
            wake()

    def _mark_all_pending(self) -> None:
        for cached in self.partitions.values():
            self.mark_pending(cached)

    def list_pending(self, find_idle: Callable[[CachedPartition], Partition | None]) -> TopicRequests:
        """Return the partitions to read, in request form. *find_idle* returns the `Partition` of one that is idle."""
        for cached, may_be_idle in () if self._is_closed else list(self._pending.items()):
            if not may_be_idle:
                self._pending[cached] = True
            elif (partition := find_idle(cached)) is not None:
                del self._pending[cached]
                cached.idle_in = self, partition
                partition.add_idle_reader(cached)
        return _group_by_topic(sorted(self._pending, key=_POSITION)) if self._pending else []


_POSITION = attrgetter("position")


def _group_by_topic(partitions: Iterable[CachedPartition]) -> TopicRequests:
    """Adjacent partitions of the same topic share an entry."""
    found: TopicRequests = []
    last: TopicKey | None = None
    for cached in partitions:
        if cached.topic != last:
            last = cached.topic
            found.append((last, []))
        found[-1][1].append(cached.want)
    return found
