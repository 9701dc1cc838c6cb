"""Fast path for a Fetch that repeats the previous one on its connection: one partition, with data available.

Every other case (no data, a remote read, an error) falls back to the normal handler, which detects it again.
"""

from tierd.base.errors import TierdError
from tierd.base.session import Session
from tierd.broker.common.counters import Counters
from tierd.broker.fetch.remote_reads import RemoteReadManager
from tierd.broker.fetch.session_cache import FetchSessionCache
from tierd.broker.network.sender import Reply
from tierd.broker.partitions.partition import Partition
from tierd.broker.security.authorizer import Authorizer
from tierd.storage.log.log import Log
from tierd.storage.view import LogSlice
from tierd.wire.fetch import FetchPartition
from tierd.wire.fetch_fast_path import TAIL, FetchTemplate

_NO_SESSION = -1  # The session epoch of a sessionless request.


class FetchFastPath:
    """Serves a connection's repeated single-partition Fetch without fully decoding it. Event loop thread only."""

    __slots__ = (
        "_authorizer",
        "_committed",
        "_counters",
        "_epoch",
        "_key",
        "_max_bytes",
        "_min_bytes",
        "_partition",
        "_reads",
        "_sessions",
        "_template",
    )

    def __init__(
        self,
        template: FetchTemplate,
        partition: Partition,
        sessions: FetchSessionCache,
        counters: Counters,
        authorizer: Authorizer | None,
        reads: RemoteReadManager | None,
    ) -> None:
        request, want = template.request, template.want
        self._template = template
        self._key = template.topic, want.partition
        self._sessions = sessions
        self._partition = partition
        self._counters = counters
        self._reads = reads
        self._authorizer = authorizer
        self._epoch = want.current_leader_epoch
        self._min_bytes = max(request.min_bytes, 1)
        self._max_bytes = min(want.max_bytes, request.max_bytes)
        self._committed = request.isolation == 1

    def answer(self, frame: memoryview, session: Session) -> Reply | None:
        """Return the response, or None if the request must take the normal path."""
        template = self._template
        matched = template.match(frame)
        if matched is None or not self._can_serve(session):
            return None
        fetch_session = None
        _, session_id, session_epoch, offset = matched
        if session_id or session_epoch != _NO_SESSION:
            fetch_session = self._sessions.single_partition_session(session_id, session_epoch, self._key)
            if fetch_session is None:
                return None
        local_log = self._partition.log
        records = self._read(local_log, offset)
        if records is None:
            return None
        length, high, start = records.length, local_log.high_watermark, local_log.log_start
        self._counters.fetched_bytes += length
        if fetch_session is not None:
            want = template.want
            updated = tuple.__new__(FetchPartition, (want[0], offset, *want[2:]))
            self._sessions.record_fast_fetch(fetch_session, self._key, updated, high, start)
        aborted = records.aborted if self._committed else None
        head = template.answer(matched, session_id, high, local_log.last_stable, start, aborted, length)
        return [head, records, TAIL]

    def _can_serve(self, session: Session) -> bool:
        partition, authorizer = self._partition, self._authorizer
        if partition.is_gone:
            return False
        if authorizer is not None and not authorizer.permissions(session).may_read(partition.name.topic):
            return False
        return self._epoch is None or self._epoch == partition.log.leader_epoch

    def _read(self, local_log: Log, offset: int) -> LogSlice | None:
        """Return the records, or None if they are not available or are fewer than min bytes."""
        if not local_log.local_start <= offset < local_log.high_watermark:
            return self._read_remote(local_log, offset)
        try:
            records = local_log.read(offset, self._max_bytes, committed=self._committed)
        except TierdError, OSError:
            return None
        if records.length >= self._min_bytes:
            return records
        records.release()
        return None

    def _read_remote(self, local_log: Log, offset: int) -> LogSlice | None:
        if self._reads is None or not local_log.log_start <= offset < local_log.local_start:
            return None
        records = self._reads.read_prepared(self._partition, offset, self._max_bytes, self._committed)
        if records is not None:
            self._counters.fetched_remote_bytes += records.length
        return records
