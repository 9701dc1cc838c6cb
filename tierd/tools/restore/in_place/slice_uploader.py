"""Uploads a range of an archived or local segment as a new segment, compressed and encrypted like any. Blocking."""

import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tierd.archive.catalog.segment_loader import to_head_entry
from tierd.base.disk import Disk
from tierd.base.ids import PartitionId, TopicPartition
from tierd.config.topic_settings import TopicSettings
from tierd.remote.metadata.claims import OwnerClaim
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.remote.segment.epoch_start import EpochStart
from tierd.remote.store_factory import Bucket
from tierd.storage.format.checkpoint_files import EpochEntry, encode_epochs
from tierd.storage.format.file_names import LEADER_EPOCH_CHECKPOINT, Suffix, segment_file
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.download.segment_download import fetch_segment
from tierd.tiering.download.segment_prefix import SegmentPrefix, producers_before
from tierd.tiering.upload.segment_slicer import SegmentSlicer
from tierd.tiering.upload.segment_uploader import SegmentUploader, UploadResources, WriterIdentity


@dataclass(frozen=True, slots=True, kw_only=True)
class SliceUploader:
    """It writes under the epoch of *fence*. Usable from any thread. The methods raise TierdError and OSError."""

    bucket: Bucket
    disk: Disk
    resources: UploadResources
    fence: OwnerClaim
    require_owned: Callable[[], None]
    scratch: Path

    @contextmanager
    def download(
        self, source: Bucket, prefixes: Sequence[SegmentPrefix], at: int, epochs: Sequence[EpochStart]
    ) -> Iterator[SegmentSlicer]:
        """Yield a local copy of `prefixes[at]`. Raises NotFound or CorruptFile if the segment is incomplete."""
        prefix = prefixes[at]
        folder = Path(tempfile.mkdtemp(dir=self.scratch))
        try:
            fetch_segment(source, self.disk, folder, prefixes, at, lambda _: None)
            producers = encode_snapshot(producers_before(source, prefixes, at).entries())
            self.disk.write_new(folder / segment_file(prefix.base, Suffix.SNAPSHOT), producers)
            checkpoint = encode_epochs([EpochEntry(item.epoch, item.start) for item in epochs])
            self.disk.write_new(folder / LEADER_EPOCH_CHECKPOINT, checkpoint)
            segment = SegmentView(
                base=prefix.base,
                next_base=prefix.stop,
                size_bytes=prefix.size_bytes,
                largest_timestamp_ms=prefix.segment.largest_timestamp_ms,
                append_ms=prefix.segment.append_ms,
            )
            yield SegmentSlicer(folder, segment)
        finally:
            shutil.rmtree(folder, ignore_errors=True)

    def upload(self, slicer: SegmentSlicer, start: int, stop: int, topic: str, part: PartitionId) -> HeadEntry:
        """Commit the offsets [start, stop) as a segment of *part*."""
        piece = slicer.slice(start, stop)
        view = PartitionView(
            name=TopicPartition(topic, part.partition),
            id=part,
            directory=slicer.directory,
            settings=TopicSettings(),
            log_start=start,
            local_start=start,
            log_end=stop,
            last_stable=stop,
            recovery_point=stop,
            leader_epoch=self.fence.epoch,
            closed=(piece,),
            active_base=stop,
            active_bytes=0,
            active_append_ms=None,
        )
        writer = WriterIdentity(epoch=self.fence.epoch, incarnation=self.fence.incarnation)
        return to_head_entry(
            SegmentUploader(self.resources, writer, view, piece, require_owned=self.require_owned).run()
        )
