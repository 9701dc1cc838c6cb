"""Writes one node's files of the commit history, and deletes its obsolete ones. Blocking."""

import logging
from collections.abc import Mapping, Sequence

from tierd.archive.listing.commit_history import ListedFile, list_commit_files
from tierd.base.clock import Clock
from tierd.base.clock_guard import ClockGuard
from tierd.config.topic_settings import HOUR_MS
from tierd.remote import crc
from tierd.remote.metadata.commit_files import LOG_START, CommitFile, CommitPoint, count_rows, encode_commit_file
from tierd.remote.metadata.series_retention import KEEP_HOURS
from tierd.remote.object_keys import CommitFileKey
from tierd.remote.status.failures import BUCKET_ERRORS
from tierd.remote.store_factory import Bucket
from tierd.tiering.commit_history.followed_partition import FollowedPartition

log = logging.getLogger(__name__)

MAX_FILES_PER_CHECKPOINT = 100
MIN_ROWS_PER_CHECKPOINT = 100_000
_CHECK_INTERVAL_MS = 10 * 60_000


class HistoryWriter:
    """Calls must not overlap. They raise the bucket's errors, and can then be repeated."""

    def __init__(self, bucket: Bucket, node: int, clock: Clock, clock_guard: ClockGuard) -> None:
        self._bucket = bucket
        self._node = node
        self._clock = clock
        self._clock_guard = clock_guard
        self._sequence = 0
        self._etags: dict[str, str] = {}
        """By key, the last checkpoint file and those after it."""
        self._rows_until_checkpoint = 0
        self._checked_ms = clock.monotonic_ms()

    def write(
        self, partitions: Sequence[FollowedPartition], complete_ms: Mapping[int, int], *, renews: bool
    ) -> list[CommitPoint]:
        """Store what is new, and return the points of the partitions that have a time in *complete_ms*.

        *renews* writes a checkpoint, so that the points depend on no earlier file.
        """
        complete = [item for item in partitions if item.number in complete_ms]
        if renews:
            self._etags = {}
        if self._etags and self._clock.monotonic_ms() - self._checked_ms >= _CHECK_INTERVAL_MS:
            self._check_files()
        used = [item for item in partitions if item.position != LOG_START or item.stored_position is None]
        lacks_checkpoint = any(not (item.has_checkpoint and self._etags) for item in used)
        if lacks_checkpoint or any(item.unwritten_rows for item in used):
            is_due = len(self._etags) >= MAX_FILES_PER_CHECKPOINT or self._rows_until_checkpoint <= 0
            points = [CommitPoint(item.number, item.position, complete_ms[item.number]) for item in complete]
            self._write_file(partitions, points, is_checkpoint=lacks_checkpoint or is_due)
        stored = ((item.number, item.stored_position) for item in complete)
        return [
            CommitPoint(number, position, complete_ms[number]) for number, position in stored if position is not None
        ]

    def _write_file(
        self, partitions: Sequence[FollowedPartition], points: Sequence[CommitPoint], *, is_checkpoint: bool
    ) -> None:
        listed = self._list() if is_checkpoint else []
        self._sequence = max([self._sequence, *(file.name.sequence for file in listed)]) + 1
        name = CommitFileKey(self._node, self._sequence, self._clock.now_ms(), is_checkpoint)
        ranges = [found for item in partitions for found in item.list_ranges(with_checkpoint=is_checkpoint)]
        raw = encode_commit_file(CommitFile(points, ranges))
        info = self._bucket.store.put(self._bucket.keys.commit_file(name), raw, crc32c=crc.crc32c(raw))
        for item in partitions:
            item.record_written(with_checkpoint=is_checkpoint)
        if is_checkpoint:
            checkpoint_rows = sum(count_rows(item.entries) for item in ranges if item.start is None)
            self._rows_until_checkpoint = max(2 * checkpoint_rows, MIN_ROWS_PER_CHECKPOINT)
            self._etags = {info.key: info.etag}
            self._prune(listed, info.modified_ms)
        else:
            self._rows_until_checkpoint -= sum(count_rows(item.entries) for item in ranges)
            self._etags[info.key] = info.etag

    def _check_files(self) -> None:
        """Make a checkpoint due if another client has deleted or replaced a file that is still needed."""
        before_first = min(self._etags)[:-1]
        listed = self._bucket.store.list(self._bucket.keys.commits_folder(self._node), start_after=before_first)
        if damaged := self._etags.items() - {(info.key, info.etag) for info in listed}:
            log.warning("writing a new checkpoint of the commit history: %s is missing or changed", min(damaged)[0])
            self._etags = {}
        self._checked_ms = self._clock.monotonic_ms()

    def _prune(self, listed: Sequence[ListedFile], now_ms: int) -> None:
        """Delete the files before the last checkpoint that is older than `KEEP_HOURS`."""
        first_needed = 0
        for at, file in enumerate(listed):
            if now_ms - file.info.modified_ms <= KEEP_HOURS * HOUR_MS:
                break
            if file.name.is_checkpoint:
                first_needed = at
        if first_needed and self._clock_guard.check().is_trusted:
            try:
                self._bucket.store.delete([file.info.key for file in listed[:first_needed]])
            except BUCKET_ERRORS as error:  # costs only space, and the next checkpoint repeats it
                log.warning("cannot delete old files of the commit history: %s", error)

    def _list(self) -> list[ListedFile]:
        return list_commit_files(self._bucket, self._bucket.keys.commits_folder(self._node))
