"""Decides whether a truncation may have discarded the records for which compaction has removed others. No I/O.

Compaction removes a record only in favor of a later one with the same key, so a mirror normally accepts offsets without
a record, called *skips*. But each replica compacts on its own, and an unclean election can discard the later record:

    offset                  0 1 2 3
    replica A, the leader   a - w x     has compacted the x at offset 1
    replica B               a x w       is out of sync, and wins an unclean election
    replica A, afterwards   a - w z     was truncated to offset 3, and follows B

The x at offset 1 is now the last value of its key, and only B has it. A mirror that fetches these offsets from A never
gets it. Nothing in A's log shows that, because a clean election and a later x would leave the same batches. The skip
need not be next to the truncation either. All that is known is that a truncation is followed by a new leader epoch.

So the offsets that are still to be fetched below the start of the current leader epoch are *doubtful* after an election
that the mirror has not kept up with (`has_missed_election`), and while the leader's log ends with a skip, as a
truncation can leave it. That alone is not reported, because the replica that serves them may have all their records.
But the log refuses a response with a skip among them, until resume_check.py has recorded them as unverified.

What the source had before the first fetch is taken as it is, unless it ends with a skip. An old compacted topic has
skips before most of its elections.
"""

from collections.abc import Iterable
from typing import NamedTuple

from tierd.base.grace_period import GRACE_MS
from tierd.storage.format.batch_header import BatchHeader


class DoubtfulBacklog(NamedTuple):
    """The offsets [start, stop). The fields are saved in this order."""

    start: int
    stop: int
    trusted_epoch: int | None
    """The leader epoch that the election began, if there was only one. Only followers are truncated, so the leader of
    that epoch is in no doubt."""

    def find_skip(self, offset: int, headers: Iterable[BatchHeader]) -> int | None:
        """Return the first of these offsets that may lack a record in the batches that were fetched at *offset*."""
        for header in headers:
            is_complete = header.count == header.next_offset - header.base_offset
            first, stop = max(offset, self.start), header.base_offset if is_complete else header.next_offset
            if first < min(stop, self.stop):
                return first
            offset = header.next_offset
        return None


def has_missed_election(*, elections: int, complete_ms: int | None, now_ms: int) -> bool:
    """Return whether the mirror was down or behind during the *elections* since its last check.

    *complete_ms* is the last time of this run at which nothing was left to fetch. A mirror that keeps up has each
    record long before Kafka's cleaner, which needs a closed segment.
    """
    is_behind = complete_ms is None or now_ms - complete_ms >= GRACE_MS
    return elections > 1 or (elections == 1 and is_behind)
