"""Tells a segment that a rewrite has replaced since a reader planned its work from one that is lost. Blocking.

The old objects of a rewrite outlast most reads, but not after an erasure or without a delete delay. They are deleted
only once the head lists their replacement, so a reader that misses an object reads the head again.
"""

from tierd.base.errors import CorruptFile, TierdError
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.remote.format.heads import read_head
from tierd.remote.format.rewrites import read_generation
from tierd.remote.stores.factory import Bucket
from tierd.remote.wrappers.overlay import remove_overlays


class SegmentReplaced(TierdError):
    """A planned segment was replaced and deleted. Nothing is lost, but the plan is out of date."""


def is_replaced(bucket: Bucket, segment: RemoteSegment) -> bool:
    """Return whether the head now lists a later rewrite of the segment's offsets. Raises RemoteUnavailable."""
    base, name = segment.base, (segment.topic, segment.part.topic_id, segment.part.partition)
    store = remove_overlays(bucket.store)
    try:
        stored = read_head(store, bucket.keys, *name, omits=lambda page: not page.start <= base < page.stop)
    except CorruptFile:
        return False
    entries = (entry for entry in (stored.head.entries if stored else ()) if entry.base <= base < entry.next_base)
    return any(read_generation(entry.segment_id) > read_generation(segment.segment_id) for entry in entries)


def require_current(bucket: Bucket, segment: RemoteSegment) -> None:
    """Raise SegmentReplaced if that explains why *segment* could not be read. Raises RemoteUnavailable."""
    if is_replaced(bucket, segment):
        raise SegmentReplaced(f"{segment.log_key} was rewritten while it was being read; repeat the command")
