"""Builds the objects of a write-ahead log in a bucket, without a daemon."""

from dataclasses import dataclass, field, replace

from tierd.base.ids import PartitionId, Uuid
from tierd.reader.wal.converted import ConvertedSegment
from tierd.remote.crc import crc32c
from tierd.remote.format.claims import ARCHIVE, Archive, ClaimHolder, OwnerClaim, TopicStart, put_claim
from tierd.remote.format.heads import Head, update_head
from tierd.remote.format.segment.chunk_index import plain_chunks
from tierd.remote.format.segment.manifest import Manifest, encode_manifest
from tierd.remote.format.topic_files import TopicFile, put_topic
from tierd.remote.format.wal.objects import CHUNK_BYTES, WAL_RECORD, ChunkCodec, WalHeader, WalRecord, encode_preamble
from tierd.remote.format.wal.tables import RANGES, STATE, PartitionState, WalRange, encode_ranges, encode_state
from tierd.remote.object_keys import WAL_START, SegmentName, WalPosition
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch import ControlType, encode_batch, encode_control_batch
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.records import Record

T0_MS = 1_700_000_000_000
_ID = Uuid(b"\x07" * 16)


@dataclass
class LoggedPartition:
    """A local log. Change its offsets to model deletions, holes, repeated ranges and backlogs."""

    wal: WalBuilder
    topic: str
    part: PartitionId
    log_start: int = 0
    logged_end: int = 0
    end: int = 0
    since: WalPosition = WAL_START
    has_backlog: bool = False
    batches: dict[int, bytes] = field(default_factory=dict)
    """By base offset."""
    _sequences: dict[int, int] = field(default_factory=dict)

    def append(self, *values: bytes, producer: int | None = None) -> None:
        """Append one batch, with a *producer* in its transaction."""
        records = [Record(self.end + n, self.wal.now_ms, None, value) for n, value in enumerate(values)]
        fields = {}
        if producer is not None:
            first = self._sequences.get(producer, 0)
            self._sequences[producer] = first + len(values)
            fields = {"producer_id": producer, "producer_epoch": 0, "base_sequence": first, "attributes": TRANSACTIONAL}
        self.batches[self.end] = encode_batch(records, leader_epoch=self.wal.epoch, **fields)
        self.end += len(values)

    def end_transaction(self, producer: int, *, commits: bool = True) -> None:
        self.batches[self.end] = encode_control_batch(
            self.end,
            ControlType.COMMIT if commits else ControlType.ABORT,
            producer_id=producer,
            producer_epoch=0,
            timestamp_ms=self.wal.now_ms,
            coordinator_epoch=0,
            leader_epoch=self.wal.epoch,
        )
        self.end += 1

    def read(self, start: int = 0, stop: int = 2**63) -> bytes:
        return b"".join(raw for base, raw in self.batches.items() if start <= base < stop)

    def update_head(self, *entries, **fields) -> None:
        """Add *entries* to the head and set its *fields*."""
        name = {"topic": self.topic, "topic_id": self.part.topic_id, "partition": self.part.partition}

        def change(head: Head | None) -> Head:
            head = head or Head(**name, epoch=0, incarnation=_ID, updated_ms=self.wal.now_ms)
            return replace(head, entries=(*head.entries, *entries), epoch=self.wal.epoch, **fields)

        update_head(self.wal.bucket.store, self.wal.bucket.keys, change, **name)


class WalBuilder:
    """Plays the owner of an empty bucket. Objects are encrypted if the bucket has an active key."""

    def __init__(self, bucket: Bucket, *, compresses: bool = False) -> None:
        self.bucket, self.compresses = bucket, compresses
        self.partitions: dict[PartitionId, LoggedPartition] = {}
        self.now_ms, self.epoch, self.last = T0_MS, -1, WAL_START
        self._record = WalRecord(first=WAL_START)
        self._secret = bucket.ring.new_secret() or (None, None)
        ARCHIVE.put(bucket.store, bucket.keys.archive, Archive(archive_id=_ID, created_ms=T0_MS))
        self.claim()
        self.write_record()

    def claim(self, **fields) -> None:
        """Start the next run at the current ends of the logs."""
        self.epoch += 1
        firsts = {}
        for log in self.partitions.values():
            firsts.setdefault((log.topic, log.part.topic_id), {})[log.part.partition] = log.end
        claim = OwnerClaim(
            epoch=self.epoch,
            incarnation=_ID,
            holder=ClaimHolder(directory_id="d", machine_id="m", inode=1),
            host="host",
            claimed_ms=self.now_ms,
            topics=tuple(TopicStart(topic=key[0], topic_id=key[1], first_append=ends) for key, ends in firsts.items()),
            wal_last=self.last,
        )
        put_claim(self.bucket.store, self.bucket.keys, replace(claim, **fields))

    def create_topic(self, topic: str = "t", partitions: int = 1, **fields) -> list[LoggedPartition]:
        topic_id = Uuid((len(self.partitions) + 100).to_bytes(16))
        file = TopicFile(
            topic=topic, topic_id=topic_id, partitions=partitions, config={}, created_ms=T0_MS, epoch=0, adopted=False
        )
        put_topic(self.bucket.store, self.bucket.keys, replace(file, **fields))
        logs = [LoggedPartition(self, topic, PartitionId(topic_id, number)) for number in range(partitions)]
        self.partitions |= {log.part: log for log in logs}
        return logs

    def write_object(self, **sections: bytes) -> str:
        """Log each partition from its `logged_end`, advance the time by 5 s, and return the key."""
        ranges, data = [], bytearray()
        for log in self.partitions.values():
            if log.logged_end < log.end and not log.has_backlog:
                raw = log.read(log.logged_end)
                ranges.append(WalRange(log.part, log.logged_end, log.end, len(raw), self.now_ms))
                data += raw
                log.logged_end = log.end
        position, (cipher, encryption) = self.next_position, self._secret
        previous = None if self.last == WAL_START else self.last
        header = WalHeader(
            position=position, previous=previous, cut_ms=self.now_ms, data_bytes=len(data), encryption=encryption
        )
        state = encode_state([self._describe(log) for log in self.partitions.values() if log.end])
        pieces = [encode_preamble(header, {STATE: state, RANGES: encode_ranges(ranges), **sections})]
        for number, at in enumerate(range(0, len(data), CHUNK_BYTES)):
            plain = bytes(data[at : at + CHUNK_BYTES])
            pieces += ChunkCodec(position, cipher).encode(number, plain, compresses=self.compresses)
        key = self.bucket.keys.wal_object(position)
        self._put(key, b"".join(pieces))
        self._record = self._record.with_last(position, self.now_ms, state)
        self.last, self.now_ms = position, self.now_ms + 5_000
        return key

    @property
    def next_position(self) -> WalPosition:
        return WalPosition(self.epoch, self.last.sequence + 1 if self.last.epoch == self.epoch else 1)

    def write_record(self, first: WalPosition = WAL_START) -> None:
        WAL_RECORD.put(self.bucket.store, self.bucket.keys.wal_record, replace(self._record, first=first))

    def upload(self, segment: ConvertedSegment) -> str:
        """Store a converted segment, add it to the head, and return the stem of its keys."""
        entry, part = segment.entry, segment.part
        name = SegmentName(segment.topic, part.topic_id, part.partition, entry.base, entry.segment_id)
        stem = self.bucket.keys.stem(name)
        if entry.size_bytes:
            manifest = Manifest(
                topic=segment.topic,
                topic_id=part.topic_id,
                partition=part.partition,
                segment_id=entry.segment_id,
                base=entry.base,
                next_base=entry.next_base,
                largest_timestamp_ms=entry.largest_timestamp_ms,
                node_id=1,
                written_ms=self.now_ms,
                epochs=entry.epochs,
                chunks=plain_chunks(entry.size_bytes),
                layout=segment.layout,
                transactions_empty=segment.layout.transaction is None,
            )
            self._put(stem + ".log", segment.log_path.read_bytes())
            self._put(stem + ".indexes", segment.indexes_path.read_bytes())
            self._put(stem + ".rsm-manifest", encode_manifest(manifest))
        self.partitions[part].update_head(entry, copied_to=entry.next_base)
        return stem

    def _describe(self, log: LoggedPartition) -> PartitionState:
        return PartitionState(
            part=log.part,
            topic=log.topic,
            log_start=log.log_start,
            logged_end=log.logged_end,
            log_end=log.end,
            leader_epoch=self.epoch,
            since=log.since,
        )

    def _put(self, key: str, raw: bytes) -> None:
        self.bucket.store.put(key, raw, crc32c=crc32c(raw))
