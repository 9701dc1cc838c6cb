"""Decides whether the offsets that compaction has removed from the source may have held a tombstone. No I/O.

Offsets that are missing in a response, called *skips*, are normally harmless: a later record of the same key has
replaced them. But compaction eventually removes tombstones too. If the mirror has stored a key's value and misses its
tombstone, the deleted key keeps that value in the archive. That must never happen without a report.

Kafka keeps a tombstone for at least `delete.retention.ms`. Let `start_ms` be a time at which the source had nothing
that is still to be fetched. Every tombstone that is still to be fetched is younger, so none can be gone before
`start_ms + delete.retention.ms`. Until then the *window* is open, and skips are allowed. For example, a mirror that was
up to date at 10:00 may accept skips until 10:00 the next day if the setting is 24 hours. The window of a new log starts
with its first fetch, because it has no older value that a tombstone could delete.

While the window is closed, the log refuses a response with skips. resume_check.py then reads the topic's settings and
renews the window. If it stays closed, the offsets are recorded as unverified (see continuity.py), and fetched anyway.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from tierd.storage.format.batch_header import BatchHeader
from tierd.tiering.model.source_rules import DeleteHorizon, find_lowest_retention_ms, may_have_lost_tombstone

_SETTINGS_MAX_AGE_MS = 300_000
"""The window closes after this time at the latest, so that a lowered `delete.retention.ms` is noticed."""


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
    """Skips below this offset are allowed even while the window is closed. See `allow_skips_below`."""
    _retention_ms: int = 0
    _renewed_start_ms: int = 0
    _renew_at_ms: int = 0
    """The inputs of the last `renew`, and when they become too old."""
    _revealed_retention_ms: int | None = None
    """A fetched batch has shown that the setting may have been this low at some time since `start_ms`."""

    @property
    def start_ms(self) -> int:
        return max(self.created_ms, self.since_ms)

    def _is_open(self, now_ms: int) -> bool:
        return now_ms < self._renew_at_ms and not may_have_lost_tombstone(
            complete_ms=self._renewed_start_ms, now_ms=now_ms, lowest_retention_ms=self._retention_ms
        )

    def keeps_markers(self, offset: int, now_ms: int) -> bool:
        """Return whether the source cannot have removed a tombstone or a transaction marker from a response.

        Unlike `allows_skips`, this is not true merely because *offset* is in an unverified range.
        """
        is_no_longer_compacted = self.unverified_to <= offset < self._allowed_to
        return self._is_open(now_ms) or is_no_longer_compacted

    def allows_skips(self, offset: int, now_ms: int) -> bool:
        """Return whether a response for *offset* may lack offsets. If not, call `renew`."""
        return self._is_open(now_ms) or offset < self._allowed_to

    def check_batches(self, offset: int, now_ms: int, headers: Iterable[BatchHeader]) -> bool:
        """Like `allows_skips`, but first shorten the window if the response's *headers* reveal a lower setting."""
        horizons = [
            DeleteHorizon(header.max_timestamp_ms, header.base_timestamp_ms)
            for header in headers
            if header.delete_horizon and self.start_ms <= header.max_timestamp_ms <= now_ms
        ]
        if (lowest_ms := find_lowest_retention_ms([self._retention_ms], horizons, now_ms)) < self._retention_ms:
            self._retention_ms = self._revealed_retention_ms = lowest_ms
        return self.allows_skips(offset, now_ms)

    def advance(self, time_ms: int | None) -> None:
        """Note a time at which the source had nothing that is still to be fetched. `renew` applies it."""
        if time_ms is not None and time_ms > self.since_ms:
            self.since_ms = time_ms
            self._revealed_retention_ms = None

    def close(self, now_ms: int) -> None:
        """Close the window until the next `renew`."""
        self.renew(0, now_ms)

    def renew(self, delete_retention_ms: int, now_ms: int) -> None:
        """Set the end of the window from the lowest setting that the topic has had since `start_ms`."""
        is_clock_behind = self.start_ms > now_ms
        self._renew_at_ms = 0 if is_clock_behind else now_ms + _SETTINGS_MAX_AGE_MS  # the window's age is then unknown
        self._renewed_start_ms = self.start_ms
        self._retention_ms = delete_retention_ms
        if self._revealed_retention_ms is not None:
            self._retention_ms = min(delete_retention_ms, self._revealed_retention_ms)

    def allow_skips_below(self, stop: int, time_ms: int) -> None:
        """Stop checking the offsets below *stop*, which was the source's last stable offset at *time_ms*.

        Either they are recorded as unverified, or the log is empty and the topic is not compacted any more. The window
        for the later offsets starts at *time_ms*.
        """
        self._allowed_to = stop
        self.since_ms = time_ms
        self._revealed_retention_ms = None
