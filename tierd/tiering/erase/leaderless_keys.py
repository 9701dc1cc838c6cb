"""Searches a partition that no node of watch mode leads for erased keys. Blocking.

Only a leader rewrites segments, so those of a deleted or a displaced topic are reported instead.
"""

from contextlib import suppress

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import counted, format_topic_command
from tierd.reader.catalog.segment_loader import list_partition, load_rows
from tierd.remote.errors import KeyMissing, NotFound, ObjectArchived
from tierd.remote.format.heads import load_head
from tierd.remote.stores.factory import Bucket
from tierd.storage.compaction.erased_keys import ErasedKeys
from tierd.tiering.erase.partition_keys import has_keys
from tierd.tiering.erase.plan import EraseTarget, Remainder
from tierd.tiering.erase.topic_objects import TopicObjects


def check_leaderless(
    bucket: Bucket, topic: str, part: PartitionId, keys: ErasedKeys, known: dict[Uuid, bool], *, dry: bool = False
) -> list[Remainder]:
    """Delete the old versions of deleted segments, and describe the segments that have or may have the *keys*.

    *known* has the results of earlier searches by segment id, and receives the new ones. Raises RemoteUnavailable.
    """
    objects = TopicObjects(bucket, topic)
    listed = objects.scan(part)
    head_key = bucket.keys.head(topic, part.topic_id, part.partition)
    head, _ = load_head(bucket.store, bucket.keys, head_key, lambda raw, why: None)
    segments = [row.remote for row in load_rows(bucket, list_partition(bucket, topic, part), head)]
    for segment in (item for item in segments if item.size_bytes and item.segment_id not in known):
        with suppress(CorruptFile, KeyMissing, NotFound, ObjectArchived):
            known[segment.segment_id] = has_keys(bucket, segment, keys)
    needed = {segment.segment_id for segment in segments} | {listed.names[key].segment_id for key in listed.current}
    found = {name.segment_id for name in listed.names.values()}
    deleted = {listed.names[key].segment_id for key in listed.versions} - needed
    remainders = objects.erase_segments(part, 0, deleted, ()) if deleted and not dry else []
    if suspects := [segment_id for segment_id in found - deleted if known.get(segment_id, True)]:
        command = format_topic_command("erase", str(EraseTarget(topic, part.topic_id)))
        presence = "are" if all(segment_id in known for segment_id in suspects) else "may be"
        detail = (
            f"the keys {presence} in {counted(len(suspects), 'segment')} that no leader can rewrite; "
            f"{command} erases ALL records of that topic"
        )
        remainders.append(Remainder.not_rewritten(topic, part, detail))
    return [*objects.remainders, *remainders]
