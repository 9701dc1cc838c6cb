"""Incremental fetch sessions (KIP-227), and which of their partitions a request has to read."""

import secrets
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import count
from operator import attrgetter
from typing import Final, NamedTuple

from tierd.base.clock import Clock
from tierd.broker.partitions.partition import Partition
from tierd.protocol.codes import API, ApiKey, ErrorCode
from tierd.protocol.fetch import FetchPartition, FetchRequest, PartitionFetched
from tierd.protocol.primitives import TopicKey

# --- One incremental fetch session, and which of its partitions a request has to read. Event loop thread only.
# A partition is *idle* while a read of it would add nothing to the response. It is then registered with its
# `Partition`, whose next `wake` makes it *pending* again. A request reads only the pending partitions, so its cost does
# not depend on the size of the session. The response must equal that of a read of all partitions, so these events end
# the idle state:
#
#     Event                                              Noticed by
#     An offset or the leader epoch changes; a deletion  `Partition.wake`
#     The client sends new fetch parameters              `update`
#     The ACLs change, or another client takes over      `revalidate`
#     The session is closed or evicted                   `close`
#
# `revalidate` also checks all partitions once a second, so a change without a `wake` is late, but never missed.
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


# --- Incremental fetch sessions (KIP-227): the broker caches what a client fetches, and both sides send only changes.
# The rules, responses and eviction policy are Kafka's, plus a limit on the total number of cached partitions. If the
# cache is full, the client gets session id 0 and sends full requests. Event loop thread only.
EVICT_AFTER_MS: Final = 120_000
"""A session unused for this long can be evicted by any new session; one that is this old, by a larger session."""
MAX_CACHED_PARTITIONS: Final = 50_000
"""Over all sessions; about 500 bytes each."""
_MAX_TOPIC_NAME_CHARS: Final = 249
"""No topic has a longer name, but a client could request one and fill the cache with it."""
_SESSIONS_FROM: Final = 7
_OPENING_EPOCH: Final = 0
_FINAL_EPOCH: Final = -1
_INT32_MAX: Final = 2**31 - 1
_TOPIC_IDS_FROM: Final = API[ApiKey.FETCH].topic_ids_from


class FetchContext(NamedTuple):
    """A Fetch request together with its fetch session, if it has one."""

    request: FetchRequest
    """With a session, its `topics` are only those that the client has changed."""
    session: FetchSession | None = None
    epoch: int = 0
    """The epoch that the session must still have when the response is built."""
    creates_session: bool = False
    """Whether the response creates a session, if the cache has space."""
    error: ErrorCode = ErrorCode.NONE
    """A top-level error that replaces the whole response."""
    may_read: Callable[[str], bool] | None = None
    """Whether the client may read a topic; None allows all."""

    @property
    def rows(self) -> int:
        """The number of partitions that the request covers."""
        return self.request.rows if self.session is None else len(self.session.partitions)


class FetchSessionCache:
    """All fetch sessions of the broker."""

    def __init__(
        self, clock: Clock, slots: int, names: Mapping[bytes, str], max_partitions: int = MAX_CACHED_PARTITIONS
    ) -> None:
        """*names* maps topic ids to names."""
        self._clock = clock
        self._names = names
        self._slots = slots
        self._max_partitions = max_partitions
        self._sessions: dict[int, FetchSession] = {}
        """Least recently used first."""
        self.partitions = 0
        """The total over all sessions."""
        self.evicted = 0

    def __len__(self) -> int:
        return len(self._sessions)

    def open(self, version: int, request: FetchRequest) -> FetchContext:
        """Resolve *request*: look up, update or close its session."""
        session_id, epoch = request.session_id, request.session_epoch
        if version < _SESSIONS_FROM or (session_id == 0 and epoch == _FINAL_EPOCH):
            return FetchContext(request)
        if epoch in (_OPENING_EPOCH, _FINAL_EPOCH):
            self._remove(session_id)
            return FetchContext(request, creates_session=epoch == _OPENING_EPOCH)
        session = self._sessions.get(session_id)
        if session is None:
            return FetchContext(request, error=ErrorCode.FETCH_SESSION_ID_NOT_FOUND)
        if session.epoch != epoch:
            return FetchContext(request, error=ErrorCode.INVALID_FETCH_SESSION_EPOCH)
        if session.by_id != (version >= _TOPIC_IDS_FROM):
            return FetchContext(request, error=ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR)
        return self._continue_session(session, request)

    def _continue_session(self, session: FetchSession, request: FetchRequest) -> FetchContext:
        if not _has_cacheable_names(request):
            self._remove(session.id)
            return FetchContext(request, error=ErrorCode.FETCH_SESSION_ID_NOT_FOUND)
        session.update(request, self._names)
        if not session.partitions:
            self._remove(session.id)
            return FetchContext(request)
        if self.partitions - session.size + len(session.partitions) > self._max_partitions:
            self._remove(session.id)
            # The client falls back to full requests, and gets no new session while the cache is full.
            return FetchContext(request, error=ErrorCode.FETCH_SESSION_ID_NOT_FOUND)
        self.touch(session)
        return FetchContext(request, session, session.epoch)

    def single_partition_session(self, session_id: int, epoch: int, key: Key) -> FetchSession | None:
        """Return the session if *epoch* is the expected one and *key* is its only partition."""
        session = self._sessions.get(session_id)
        if session is None or session.epoch != epoch or len(session.partitions) != 1 or key not in session.partitions:
            return None
        return session

    def touch(self, session: FetchSession) -> None:
        """Mark *session* as used and advance its epoch."""
        del self._sessions[session.id]
        self._sessions[session.id] = session
        session.used_ms = self._clock.monotonic_ms()
        session.epoch = 1 if session.epoch == _INT32_MAX else session.epoch + 1
        self.partitions += len(session.partitions) - session.size
        session.size = len(session.partitions)

    def create(self, version: int, request: FetchRequest, responses: Mapping[Key, PartitionFetched]) -> int:
        """Create a session from a full request and its response entries. Return its id, or 0 if the cache is full."""
        size = len(responses)
        privileged = request.replica_id is not None
        now_ms = self._clock.monotonic_ms()
        if size > self._max_partitions or not _has_cacheable_names(request):
            return 0
        while len(self._sessions) >= self._slots or self.partitions + size > self._max_partitions:
            if not self._evict((privileged, size, 0), now_ms):
                return 0
        session = FetchSession(self._new_id(), privileged=privileged, by_id=version >= _TOPIC_IDS_FROM, now_ms=now_ms)
        session.update(request._replace(forgotten=[]), self._names)  # A new session has nothing to forget.
        for key, row in responses.items():
            session.partitions[key].update_sent(row)
        session.size = size
        self.partitions += size
        self._sessions[session.id] = session
        return session.id

    def record_fast_fetch(
        self, session: FetchSession, key: Key, want: FetchPartition, high_watermark: int, log_start: int
    ) -> None:
        """Update a single-partition session after the fast path has returned records."""
        cached = session.partitions[key]
        cached.want, cached.high_watermark, cached.log_start = want, high_watermark, log_start
        session.mark_pending(cached)
        self.touch(session)

    def _new_id(self) -> int:
        while True:
            session_id = 1 + secrets.randbelow(_INT32_MAX)
            if session_id not in self._sessions:
                return session_id

    def _remove(self, session_id: int) -> None:
        removed = self._sessions.pop(session_id, None)
        if removed is not None:
            self.partitions -= removed.size
            removed.close()

    def _evict(self, rank: Rank, now_ms: int) -> bool:
        """Evict a session in favor of a new one with *rank*. Return False if none can be evicted."""
        removed = choose_eviction(list(self._sessions.values()), rank, now_ms)
        if removed is None:
            return False
        self._remove(removed.id)
        self.evicted += 1
        return True


def _has_cacheable_names(request: FetchRequest) -> bool:
    return max([len(topic) for topic, _ in request.topics], default=0) <= _MAX_TOPIC_NAME_CHARS


def choose_eviction(sessions: Sequence[FetchSession], rank: Rank, now_ms: int) -> FetchSession | None:
    """Return the session to evict for a new one with *rank*, or None. *sessions* are least recently used first."""
    if not sessions:
        return None
    if now_ms - sessions[0].used_ms > EVICT_AFTER_MS:
        return sessions[0]
    evictable = [
        other
        for other in sessions
        if other.used_ms - other.created_ms > EVICT_AFTER_MS or (rank[0] and not other.privileged)
    ]
    lowest = min(evictable, key=lambda other: other.rank, default=None)
    return None if lowest is None or rank < lowest.rank else lowest
