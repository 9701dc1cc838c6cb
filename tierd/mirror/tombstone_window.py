"""Decides whether the offsets that compaction has removed from the source may have held a tombstone. No I/O.

Kafka keeps a tombstone for at least `delete.retention.ms`. So none is missed if offsets are fetched within that time
after the source got them. The same holds for a new log, counted from its first fetch.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from tierd.storage.format.batch_header import BatchHeader

_SETTINGS_MAX_AGE_MS = 300_000


@dataclass(slots=True)
class TombstoneWindow:
    """The state of one partition. Times are those of the wall clock."""

    created_ms: int = 0
    """When the local topic was created, which precedes its first fetch."""
    since_ms: int = 0
    """No tombstone that is still to be fetched, and is still checked, is older."""
    unverified_to: int = 0
    """The offsets that are still to be fetched below this one are in an unverified range."""
    _allowed_to: int = 0
    _open_until_ms: int = 0
    _revealed_retention_ms: int | None = None
    """A fetched batch has shown that the setting was at most this at some time since `start_ms`."""

    @property
    def start_ms(self) -> int:
        return max(self.created_ms, self.since_ms)

    def keeps_markers(self, offset: int, now_ms: int) -> bool:
        """Return whether the source cannot have removed a tombstone or a marker from a response for *offset*."""
        is_no_longer_compacted = self.unverified_to <= offset < self._allowed_to
        return now_ms < self._open_until_ms or is_no_longer_compacted

    def allows_skips(self, offset: int, now_ms: int) -> bool:
        """Return whether a response for *offset* may lack offsets. If not, call `renew`."""
        return now_ms < self._open_until_ms or offset < self._allowed_to

    def check_batches(self, offset: int, now_ms: int, headers: Iterable[BatchHeader]) -> bool:
        """Like `allows_skips`, for the response itself. A delete horizon is the time of a cleaning plus the setting."""
        for header in headers:
            horizon_ms, written_ms = header.base_timestamp_ms, header.max_timestamp_ms
            if header.delete_horizon and self.start_ms <= written_ms <= horizon_ms:
                retention_ms = horizon_ms - written_ms
                if self.start_ms + retention_ms < self._open_until_ms:
                    self._revealed_retention_ms = retention_ms
                    self._open_until_ms = self.start_ms + retention_ms
        return self.allows_skips(offset, now_ms)

    def advance(self, time_ms: int | None) -> None:
        """Note a time at which the source had nothing that is still to be fetched."""
        if time_ms is not None and time_ms > self.since_ms:
            self.since_ms = time_ms
            self._revealed_retention_ms = None

    def renew(self, delete_retention_ms: int, now_ms: int) -> None:
        """Apply the lowest setting that the topic has had since `start_ms`."""
        if self._revealed_retention_ms is not None:
            delete_retention_ms = min(delete_retention_ms, self._revealed_retention_ms)
        is_clock_behind = self.start_ms > now_ms
        self._open_until_ms = (
            0 if is_clock_behind else min(self.start_ms + delete_retention_ms, now_ms + _SETTINGS_MAX_AGE_MS)
        )

    def allow_skips_below(self, stop: int, time_ms: int) -> None:
        """Stop checking the offsets below *stop*, which was the source's last stable offset at *time_ms*."""
        self._allowed_to = stop
        self.since_ms = time_ms
        self._revealed_retention_ms = None
