"""The expected content of a partition: every acknowledged batch, minus a tail that a power cut may have lost."""

import struct
from dataclasses import dataclass, field
from pathlib import Path

from kit.checkers.aiven_decoder import decode
from tierd.remote.format.segment.manifest import parse_manifest
from tierd.storage.format.batch import encode_batch, iter_batches
from tierd.storage.format.batch_header import CRC_AT, LENGTH_END, MAGIC, BatchHeader, check_crc
from tierd.storage.format.records import Record

PRODUCER = 7
Batch = tuple[BatchHeader, bytes]


@dataclass(frozen=True, slots=True)
class Sent:
    """A batch at offsets [first, next). *body* is the part from the CRC on, which the broker never changes."""

    first: int
    next: int
    sequence: int
    epoch: int
    body: bytes

    @property
    def raw(self) -> bytes:
        """The batch as the producer sends it."""
        return struct.pack(">qiib", 0, CRC_AT - LENGTH_END + len(self.body), -1, MAGIC) + self.body


@dataclass
class PartitionHistory:
    """The history of one partition, which is written by a single idempotent producer."""

    sent: list[Sent] = field(default_factory=list)
    pending: Sent | None = None
    """The unacknowledged batch, at the offsets that it would get."""
    floor: int = 0
    """Offsets below this must survive any crash: they were flushed, uploaded, or found after a restart."""
    log_start: int = 0
    """The highest log start offset that a client has seen."""
    end: int = 0
    """Offset of the next batch."""
    gaps: set[tuple[int, int]] = field(default_factory=set)
    """Offset ranges [start, stop) that a power cut removed from the middle of the log."""

    @property
    def sequence(self) -> int:
        """The sequence number of the next record."""
        return self.sent[-1].sequence + self.sent[-1].next - self.sent[-1].first if self.sent else 0

    def make(self, count: int, size_bytes: int, now_ms: int, epoch: int) -> bytes:
        """Build the next batch and record it as pending."""
        first = self.sequence
        records = [
            Record(n, now_ms + n, b"%d" % (first + n), (b"%d|" % (first + n)) * (size_bytes // 4)) for n in range(count)
        ]
        raw = bytes(encode_batch(records, producer_id=PRODUCER, producer_epoch=0, base_sequence=first))
        self.pending = Sent(self.end, self.end + count, first, epoch, raw[CRC_AT:])
        return raw

    def acknowledged(self, first: int) -> None:
        assert self.pending is not None
        assert first == self.end, f"offset {first} was assigned, but the log ended at {self.end}"
        self.sent.append(self.pending)
        self.end, self.pending = self.pending.next, None

    def survived(self, found: list[Batch], log_start: int, log_end: int, *, holes: bool) -> None:
        """Check *found*, everything that clients can read after a restart, and adopt it as the new history.

        With *holes*, the crash may have lost batches at or above the floor from the middle of the log too.
        """
        assert log_end >= self.floor, f"the log ends at {log_end}, below {self.floor}"
        assert log_start >= self.log_start, f"log start fell from {self.log_start} to {log_start}"
        known = {sent.first: sent for sent in (*self.sent, *([self.pending] if self.pending else []))}
        kept = [sent for sent in self.sent if sent.first < log_start]
        at = log_start
        for header, raw in found:
            self._reach(at, header.base_offset, holes=holes)
            assert header.base_offset in known, f"no batch was written at {header.base_offset}"
            check(known[header.base_offset], header, raw)
            kept.append(known[header.base_offset])
            at = header.next_offset
        self._reach(at, log_end, holes=holes)
        found_offsets = {sent.first for sent in kept}
        lost = [sent.first for sent in self.sent if sent.first not in found_offsets and sent.first < self.floor]
        assert not lost, f"lost below {self.floor}: {lost}"
        self.sent, self.pending = kept, None
        self.log_start, self.end = log_start, log_end

    def _reach(self, at: int, offset: int, *, holes: bool) -> None:
        """Check that *offset* directly follows *at*, or that a gap between them is allowed."""
        if at != offset and (at, offset) not in self.gaps:
            assert holes, f"offsets {at} to {offset} are missing"
            self.gaps.add((at, offset))

    def check_bucket(self, archived: list[ArchivedSegment]) -> None:
        """Check that the bucket's committed segments are a contiguous part of the history, without duplicates."""
        known = {sent.first: sent for sent in self.sent}
        at = archived[0].base if archived else 0
        for segment in archived:
            released = segment.base <= self.log_start  # retention does not wait for copies
            start = max(at, self.log_start)
            assert released or self._nothing_in(start, segment.base), f"{segment.base} comes after {at}"
            inside = [sent.first for sent in self.sent if segment.base <= sent.first < segment.next_base]
            assert [header.base_offset for header, _ in segment.batches] == inside, "bucket and log disagree"
            for header, raw in segment.batches:
                check(known[header.base_offset], header, raw)
            at = segment.next_base

    def _nothing_in(self, start: int, stop: int) -> bool:
        """Whether the range is empty or was lost in a power cut, so that it needs no segment."""
        return start <= stop and not any(start <= one.first < stop for one in self.sent)


def check(sent: Sent, header: BatchHeader, raw: bytes) -> None:
    assert (header.base_offset, header.next_offset) == (sent.first, sent.next)
    assert header.leader_epoch == sent.epoch, f"{sent.first}: epoch {header.leader_epoch}, written in {sent.epoch}"
    assert raw[CRC_AT:] == sent.body, f"{sent.first}: other bytes"
    assert check_crc(raw, 0, header.size_bytes)


def batches(raw: bytes) -> list[Batch]:
    return [(header, raw[at : at + header.size_bytes]) for at, header in iter_batches(raw)]


@dataclass(frozen=True, slots=True)
class ArchivedSegment:
    """A committed segment of a `file:` bucket, read without tierd's catalog."""

    base: int
    next_base: int
    batches: list[Batch]


def archived(bucket: Path, topic: str, topic_id: str, partition: int) -> list[ArchivedSegment]:
    """Return the committed segments of a partition, sorted by base offset."""
    found = []
    for path in bucket.glob(f"{topic}-{topic_id}/{partition}/*.rsm-manifest"):
        log = path.with_suffix(".log")
        if log.exists() and path.with_suffix(".indexes").exists():
            manifest = parse_manifest(path.read_bytes(), str(path))
            raw = decode(path.read_bytes(), log.read_bytes(), path.with_suffix(".indexes").read_bytes(), {}).log
            found.append(ArchivedSegment(manifest.base, manifest.next_base, batches(raw)))
    return sorted(found, key=lambda segment: segment.base)
