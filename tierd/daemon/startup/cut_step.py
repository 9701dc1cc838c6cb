"""Ends the archive of a Kafka cluster at the cut, before own mode continues it, and fits the local state to that.

`tools/restore/in_place/procedure.py` explains the rule. This precedes the startup comparison, and runs in threads of
the broker's process, because the tierer has not opened the bucket yet.
"""

import asyncio
import logging
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from threading import Event

from tierd.archive.inventory.archive_origin import has_recovery_points
from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.base.errors import RemoteUnavailable
from tierd.base.files import path_exists
from tierd.base.ids import PartitionId
from tierd.base.text import printable
from tierd.broker.partitions.offline import NO_DIRECTORY
from tierd.broker.partitions.registry import Registry
from tierd.config.state_files import CATALOG
from tierd.daemon.startup.log_bounds import LogBoundsRecord
from tierd.daemon.startup.repeated_deletions import quarantine_batches
from tierd.remote.errors import KeyMissing
from tierd.remote.metadata.cut_record import CutRecord, read_cut_record
from tierd.remote.open_bucket import open_bucket
from tierd.remote.store_factory import Bucket
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.storage.segment.load_progress import LoadCancelled
from tierd.tiering.model.host_state import LogBounds
from tierd.tiering.model.options import OpenRequest, Role, TiererOptions

log = logging.getLogger(__name__)

_ATTEMPTS = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class CutStep:
    """The partitions must not be loaded yet. The views of *request* are the logs in the *directories*."""

    options: TiererOptions
    request: OpenRequest
    disk: Disk
    clock: Clock
    registry: Registry
    directories: Sequence[LogDirectory]
    bounds: LogBoundsRecord
    is_wanted: bool
    """If not, only a cut that has begun to truncate the logs is completed."""
    _stopped: Event = field(default_factory=Event)

    async def run(self) -> bool:
        """Return whether the logs end at the cut. Raise TierdError or OSError."""
        work = asyncio.ensure_future(asyncio.to_thread(self._run))
        try:
            return await asyncio.shield(work)
        except asyncio.CancelledError:  # the thread must end before the data directories are closed
            self._stopped.set()
            await asyncio.gather(work, return_exceptions=True)
            raise

    def _run(self) -> bool:
        remote = self.options.remote
        assert remote.url is not None
        with open_bucket(remote.url, remote, self.disk, self.clock, writable=True, with_keys=True) as bucket:
            return self._retry(bucket)

    def _retry(self, bucket: Bucket) -> bool:
        """Make a few attempts, unless the bucket takes the startup timeout to fail."""
        for attempt in range(1, _ATTEMPTS + 1):
            self._check_stop()
            started_ms = self.clock.monotonic_ms()
            try:
                return self._attempt(bucket)
            except KeyMissing:
                raise
            except RemoteUnavailable as error:
                if attempt == _ATTEMPTS or self.clock.monotonic_ms() - started_ms > self.options.startup_timeout_ms:
                    action = "promote the mirror of" if self.request.role is Role.PROMOTION else "take over"
                    cause = f"the bucket is unreachable: {printable(str(error))}"
                    raise RemoteUnavailable(f"cannot {action} {bucket.url}: {cause}") from error
                log.warning("cannot claim the bucket yet", extra={"detail": error})
            time.sleep(attempt * self.options.retry_ms / 1000)
        raise AssertionError("the last attempt returns or raises")

    def _attempt(self, bucket: Bucket) -> bool:
        if not has_recovery_points(bucket):  # a promotion may have been interrupted after its cut
            return self.request.role is Role.PROMOTION and read_cut_record(bucket.store, bucket.keys) is not None
        if not self.is_wanted and read_cut_record(bucket.store, bucket.keys) is None:
            return False
        from tierd.tools.restore.in_place.procedure import InPlaceCut  # slow to import

        return InPlaceCut(
            bucket=bucket,
            disk=self.disk,
            clock=self.clock,
            options=self.options,
            request=self.request,
            remove_local_logs=self._remove_local_logs,
            check_stop=self._check_stop,
        ).run()

    def _check_stop(self) -> None:
        if self._stopped.is_set():
            raise LoadCancelled("startup was interrupted while ending the logs at the cut")

    def _remove_local_logs(self, record: CutRecord) -> None:
        """Remove the logs that go beyond the cut, and whatever remembers their ends. They continue from the bucket.

        The catalog is a cache, and would take the deleted segments for lost ones.
        """
        self.bounds.save(_limit_bounds(self.bounds.bounds, record))
        if not record.truncated:
            return
        truncated = {item.part: item for item in record.truncated}
        for directory in self.directories:
            for name, local_log in list(directory.logs.items()):
                item = truncated.get(PartitionId(local_log.topic_id, name.partition))
                if item is not None and local_log.log_end > item.end:
                    if item.has_losses:
                        quarantine_batches(directory, local_log, local_log.log_start)
                    self.registry.place({item.part: NO_DIRECTORY})
                    directory.remove(name)
            directory.write_checkpoints()
        for suffix in ("-wal", "-shm", ""):
            if path_exists(path := self.options.state_dir / (CATALOG + suffix)):
                self.disk.unlink(path)
        self.disk.fsync_dir(self.options.state_dir)


def _limit_bounds(recorded: Mapping[PartitionId, LogBounds], record: CutRecord) -> dict[PartitionId, LogBounds]:
    first_appends = {topic.topic_id: topic.first_append for topic in record.topics}
    ends = {
        part: first_appends[part.topic_id].get(part.partition, 0) for part in recorded if part.topic_id in first_appends
    }
    ends |= {item.part: item.end for item in record.truncated}
    return {
        part: LogBounds(min(bounds.start, ends[part]), min(bounds.end, ends[part])) if part in ends else bounds
        for part, bounds in recorded.items()
    }
