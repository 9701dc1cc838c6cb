"""The log of a partition that lies in the bucket alone: it has no file, takes no append, ends where the copies do."""

from collections.abc import Iterable
from pathlib import Path

from tierd.base.ids import TopicPartition, Uuid
from tierd.config.topic import TopicSettings
from tierd.storage.aborted import AbortedEntries
from tierd.storage.context import LogContext
from tierd.storage.epochs import EpochEntry
from tierd.storage.indexing import IndexBuilder
from tierd.storage.lineage import Lineage
from tierd.storage.loader import LoadedLog
from tierd.storage.log import Log
from tierd.storage.names import partition_directory
from tierd.storage.producers import Producers
from tierd.storage.segment import Segment
from tierd.storage.segments import Segments
from tierd.storage.snapshots import Snapshots

READ_ONLY = "this is an archive: it is only read"


def remote_only(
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
) -> Log:
    """A log over offsets [log_start, log_end) of which the bucket has those below *local_start*; the others nobody has.

    *last_stable*: where a transaction begins whose marker has not been copied; it may have been an abort.
    *home* is the data directory of *context*; nothing of the log is ever made there. Loop thread only.
    """
    directory = home / partition_directory(name)
    loaded = placeholder_state(context, directory, name, topic_id, local_start)
    loaded.log_start, loaded.log_end, loaded.recovery_point = log_start, log_end, log_end
    loaded.lineage.replace(list(epochs))
    made = Log(context, name, topic_id, directory, settings, loaded)
    made.read_only = READ_ONLY
    made.high_watermark, made.last_stable = log_end, last_stable
    return made


def placeholder_segment(directory: Path, base: int, context: LogContext) -> Segment:
    """Return an empty active segment that has no files."""
    empty = Segment(directory, base, context.fds)
    empty.builder, empty.aborted, empty.checked = IndexBuilder(base), AbortedEntries(), True
    return empty


def placeholder_state(
    context: LogContext, directory: Path, name: TopicPartition, topic_id: Uuid, base: int = 0
) -> LoadedLog:
    """Return the state of an empty log without files, whose only segment starts at *base*."""
    segments = Segments([placeholder_segment(directory, base, context)])
    epochs, snapshots = Lineage(directory, context.disk, []), Snapshots(directory, context.disk, ())
    return LoadedLog(segments, Producers(), epochs, snapshots, 0, 0, 0, context.set_aside.txn_listed(name, topic_id))
