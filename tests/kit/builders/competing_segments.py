"""Builds a partition whose segments overlap or belong to different leader epoch histories."""

from dataclasses import replace
from random import Random

from kit.builders.remote_log import indexed
from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.segment_loader import entry_of_manifest
from tierd.remote.crc import crc32c
from tierd.remote.format.claims import ClaimHolder, OwnerClaim, TopicStart, put_claim
from tierd.remote.format.heads import Head, update_head
from tierd.remote.format.segment.chunk_index import plain_chunks
from tierd.remote.format.segment.manifest import Manifest, encode_manifest, from_metadata, join_indexes
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import ObjectKind, SegmentName
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.metadata_files import EpochEntry, encode_epochs
from tierd.storage.format.records import Record
from tierd.storage.format.snapshot_file import encode_snapshot

TOPIC_ID = Uuid(b"\x01" * 16)
PART = PartitionId(TOPIC_ID, 0)
ONE_EPOCH = {3: 0}
"""A history maps each leader epoch to its first offset."""


def epoch_of(offset, history):
    return max(epoch for epoch, start in history.items() if start <= offset)


def log_of(base, stop, history=ONE_EPOCH):
    """Return one batch per offset. Each value is `<offset>@<leader epoch>`."""
    epochs = ((offset, epoch_of(offset, history)) for offset in range(base, stop))
    return b"".join(encode_batch([Record(n, 1000 + n, None, b"%d@%d" % (n, e))], leader_epoch=e) for n, e in epochs)


def write_log_dir(data, base, stop, history=ONE_EPOCH):
    """Write Kafka's directory for t-0, with one segment."""
    directory = data / "t-0"
    directory.mkdir(parents=True)
    (directory / f"{base:020}.log").write_bytes(log_of(base, stop, history))
    (directory / "leader-epoch-checkpoint").write_bytes(encode_epochs([EpochEntry(*item) for item in history.items()]))
    (directory / "partition.metadata").write_text(f"version: 0\ntopic_id: {TOPIC_ID}")
    return directory


class CompetingSegments:
    """Partition t-0 in *bucket*."""

    def __init__(self, bucket, seed=0):
        self.bucket, self.random = bucket, Random(seed)

    def upload(self, base, stop, history=ONE_EPOCH, *, owner_epoch=None):
        """Upload a segment and return its head entry. Without *owner_epoch*, it is one of Aiven's plugin."""
        log = log_of(base, stop, history)
        checkpoint = encode_epochs([EpochEntry(epoch, start) for epoch, start in history.items() if start < stop])
        files = replace(indexed(log, base, 100), producer_snapshot=encode_snapshot([]), leader_epoch=checkpoint)
        indexes, layout = join_indexes(files)
        starts = {epoch_of(offset, history): offset for offset in reversed(range(base, stop))}
        manifest = Manifest(
            topic="t",
            topic_id=TOPIC_ID,
            partition=0,
            segment_id=Uuid(b"\x01" + self.random.randbytes(15)),
            base=base,
            next_base=stop,
            largest_timestamp_ms=999 + stop,
            node_id=1,
            written_ms=1,
            epochs=tuple(EpochStart(*item) for item in sorted(starts.items())),
            chunks=plain_chunks(len(log)),
            layout=layout,
            transactions_empty=True,
        )
        metadata = {} if owner_epoch is None else {"tierd-epoch": str(owner_epoch)}
        entry = entry_of_manifest(manifest, from_metadata(metadata))
        for kind, raw in zip(ObjectKind, (log, indexes, encode_manifest(manifest)), strict=True):
            self.bucket.store.put(self.key(entry, kind), raw, crc32c=crc32c(raw), metadata=metadata)
        return entry

    def key(self, entry, kind=ObjectKind.LOG):
        return self.bucket.keys.segment(SegmentName("t", TOPIC_ID, 0, entry.base, entry.segment_id), kind)

    def exists(self, entry):
        keys = {info.key for info in self.bucket.store.list(self.bucket.keys.prefix)}
        return all(self.key(entry, kind) in keys for kind in ObjectKind)

    def claim(self, epoch, first_append):
        topics = (TopicStart(topic="t", topic_id=TOPIC_ID, first_append={0: first_append}),)
        holder = ClaimHolder(directory_id=f"d{epoch}", machine_id="m", inode=1)
        claim = OwnerClaim(epoch=epoch, incarnation=TOPIC_ID, holder=holder, host="h", claimed_ms=1, topics=topics)
        put_claim(self.bucket.store, self.bucket.keys, claim)

    def write_head(self, epoch, entries, **fields):
        place = {"topic": "t", "topic_id": TOPIC_ID, "partition": 0}
        fields = {"copied_to": max((entry.next_base for entry in entries), default=None), **fields}
        head = Head(**place, epoch=epoch, incarnation=TOPIC_ID, updated_ms=1, entries=tuple(entries), **fields)
        update_head(self.bucket.store, self.bucket.keys, lambda _: head, **place)
