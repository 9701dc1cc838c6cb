"""A read-only log without files, for a partition that exists only in the bucket (archive mode)."""

from collections.abc import Iterable, Sequence
from pathlib import Path

from tierd.base.ids import TopicPartition, Uuid
from tierd.base.offset_ranges import PendingGap
from tierd.config.topic_settings import TopicSettings
from tierd.storage.format.checkpoint_files import EpochEntry
from tierd.storage.format.file_names import partition_directory
from tierd.storage.log.log import Log
from tierd.storage.recovery.log_loader import LoadedLog
from tierd.storage.segment.aborted_transactions import AbortedTransactions
from tierd.storage.segment.segment import Segment
from tierd.storage.segment.segment_list import SegmentList
from tierd.storage.segment.sparse_index import IndexBuilder
from tierd.storage.state.leader_epoch_cache import LeaderEpochCache
from tierd.storage.state.log_context import LogContext
from tierd.storage.state.producer_snapshots import ProducerSnapshots
from tierd.storage.state.producer_state import ProducerStateManager

READ_ONLY = "this partition is read-only: tierd is running in archive mode"


class RemoteOnlyLog(Log):
    _has_own_files = False
    awaited: Sequence[PendingGap] = ()

    def remote_end(self, offset: int, *, committed: bool) -> int:
        """Unlike `Log.remote_end`, also stop before missing offsets that may still arrive."""
        stops = (gap.find_read_end(committed=committed) for gap in self.awaited if gap.stop > offset)
        return min([super().remote_end(offset, committed=committed), *stops])


def make_remote_only_log(
    context: LogContext,
    home: Path,
    name: TopicPartition,
    topic_id: Uuid,
    settings: TopicSettings,
    *,
    log_start: int,
    local_start: int,
    log_end: int,
    last_stable: int,
    epochs: Iterable[EpochEntry],
    awaited: Sequence[PendingGap] = (),
) -> Log:
    """Return a log without local segments. Event loop thread only.

    [log_start, local_start) is read from the bucket, and [local_start, log_end) is unavailable. *last_stable* is the
    first offset of a transaction whose marker was not uploaded and may have been an abort. *home* is the data
    directory; nothing is written there.
    """
    directory = home / partition_directory(name)
    loaded = placeholder_state(context, directory, name, topic_id, local_start)
    loaded.log_start, loaded.log_end, loaded.recovery_point = log_start, log_end, log_end
    loaded.lineage.replace(list(epochs))
    log = RemoteOnlyLog(context, name, topic_id, directory, settings, loaded)
    log.read_only = READ_ONLY
    log.awaited = awaited
    log.high_watermark, log.last_stable = log_end, last_stable
    return log


def placeholder_segment(directory: Path, base: int, context: LogContext) -> Segment:
    """Return an empty active segment that has no files."""
    empty = Segment(directory, base, context.fds)
    empty.builder, empty.aborted, empty.checked = IndexBuilder(base), AbortedTransactions(), True
    return empty


def placeholder_state(
    context: LogContext, directory: Path, name: TopicPartition, topic_id: Uuid, base: int = 0
) -> LoadedLog:
    """Return the state of an empty log without files, whose only segment starts at *base*."""
    segments = SegmentList([placeholder_segment(directory, base, context)])
    epochs, snapshots = LeaderEpochCache(directory, context.disk, []), ProducerSnapshots(directory, context.disk, ())
    return LoadedLog(
        segments, ProducerStateManager(), epochs, snapshots, 0, 0, 0, context.set_aside.txn_listed(name, topic_id)
    )
