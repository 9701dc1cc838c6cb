"""Reads a segment's leader epoch checkpoint, which decides between overlapping segments of Aiven's plugin. Blocking."""

import logging

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.segments.segment_objects import IndexKind, SegmentObjects
from tierd.base.errors import CorruptFile
from tierd.remote.errors import KeyMissing, NotFound, ObjectArchived, RequestRefused
from tierd.remote.segment.epoch_start import EpochStart
from tierd.remote.store_factory import Bucket
from tierd.storage.format.checkpoint_files import parse_epochs

log = logging.getLogger(__name__)


def read_epoch_checkpoint(bucket: Bucket, segment: RemoteSegment) -> tuple[EpochStart, ...]:
    """Return the segment's leader epoch checkpoint, or no entries if it is unreadable. Raises RemoteUnavailable."""
    objects = SegmentObjects(bucket, segment)
    try:
        entries = objects.index(IndexKind.EPOCHS, lambda raw: parse_epochs(raw, segment.indexes_key))
    except (CorruptFile, KeyMissing, NotFound, ObjectArchived, RequestRefused) as error:
        # A key that is not configured is reported once for the bucket, by the commands that need it.
        level = logging.DEBUG if isinstance(error, KeyMissing) else logging.WARNING
        log.log(level, "cannot read a leader epoch checkpoint; using the epochs in the manifests: %s", error)
        return ()
    return tuple(EpochStart(entry.epoch, entry.start_offset) for entry in entries)
