"""Incremental fetch sessions (KIP-227): the broker caches what a client fetches, and both sides send only changes.

The rules, responses and eviction policy are Kafka's, plus a limit on the total number of cached partitions. If the
cache is full, the client gets session id 0 and sends full requests. Event loop thread only.
"""

import secrets
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from tierd.base.clock import Clock
from tierd.broker.fetch.session import FetchSession, Key, Rank
from tierd.wire.api_versions import API, ApiKey
from tierd.wire.errors import ErrorCode
from tierd.wire.fetch import FetchPartition, FetchRequest, PartitionFetched

EVICT_AFTER_MS: Final = 120_000
"""A session unused for this long can be evicted by any new session; one that is this old, by a larger session."""
MAX_CACHED_PARTITIONS: Final = 50_000
"""Over all sessions; about 500 bytes each."""
_MAX_TOPIC_NAME_CHARS: Final = 249
"""No topic has a longer name, but a client could request one and fill the cache with it."""
_SESSIONS_FROM: Final = 7
_FIRST_EPOCH: Final = 0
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
        if epoch in (_FIRST_EPOCH, _FINAL_EPOCH):
            self._remove(session_id)
            return FetchContext(request, creates_session=epoch == _FIRST_EPOCH)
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
