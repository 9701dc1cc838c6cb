"""Checks that the target will accept each record, and keeps it unique outside of transactions."""

import re
import sys
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from math import inf

from tierd.base.clock import Clock, format_timestamp
from tierd.base.errors import StartRefused, TierdError
from tierd.query.records.batch_builder import BatchBuilder, BatchRules, PreparedBatch
from tierd.recovery.replay.pacing import SLICES_PER_S
from tierd.recovery.replay.progress import ReplayedRange
from tierd.recovery.replay.target_settings import TargetTopic, check_size
from tierd.storage.format.batch_header import HEADER_BYTES, NO_TIMESTAMP
from tierd.storage.format.compression import Codec
from tierd.storage.format.record_columns import Headers, RecordColumns
from tierd.storage.format.records import Record

# --- Checks that the target topic will accept and keep each record, and finds what cannot be sent unchanged. No I/O.
# The checks use the summary of a batch, and visit its records only to describe a problem or to adapt them to
# librdkafka.
_UNSENDABLE = re.compile("[\0\ud800-\udfff]")
_MAX_RECORD_OVERHEAD_BYTES = 32
_MAX_LENGTH_BYTES = 5


class Alteration(StrEnum):
    """How a replayed record differs from the archived one. The values appear in JSON output and in checkpoints."""

    ZERO_TIMESTAMP = "zero_timestamp"
    HEADER_NAME = "header_name"


ALTERATIONS = {
    Alteration.ZERO_TIMESTAMP: "timestamp 0, which is replaced with the current time",
    Alteration.HEADER_NAME: "a header name with NUL or invalid UTF-8, which is replaced with U+FFFD",
}


class RecordChecker:
    """Checks the batches of one topic, in the order in which they are sent."""

    def __init__(
        self,
        topic: str,
        target: TargetTopic,
        replayed: Iterable[ReplayedRange],
        clock: Clock,
        warn: Callable[[str], None],
        *,
        is_compressed: bool,
    ) -> None:
        """With *is_compressed*, librdkafka compresses, so only the broker can tell whether a record is too large."""
        self._topic, self._target, self._clock, self._warn = topic, target, clock, warn
        self._is_compressed = is_compressed
        self._max_age, self._max_lead = target.max_age, target.max_lead
        self._is_zero_too_old = self._find_violation(0, 0, clock.now_ms()) is not None
        self._reported: set[str] = set()
        self._partition_bytes = Counter[int]()
        for span in replayed:
            self._partition_bytes[span.partition] += span.size_bytes

    def batch_rules(
        self,
        *,
        encodes: bool,
        max_batch_bytes: int | None = None,
        records_per_s: float | None = None,
        bytes_per_s: int | None = None,
        cuts: Mapping[int, Sequence[int]] | None = None,
    ) -> BatchRules:
        """Return the rules for the batches that `check` gets. Without *encodes*, they are for librdkafka."""
        codec = self._target.settings.get("compression.type", "").replace("uncompressed", "none").upper()
        return BatchRules(
            max_bytes=min(self._target.max_batch_bytes, max_batch_bytes or sys.maxsize),
            encodes=encodes,
            target_codec=Codec.__members__.get(codec) if encodes else None,
            records_per_slice=(records_per_s or inf) / SLICES_PER_S,
            bytes_per_slice=(bytes_per_s or inf) / SLICES_PER_S,
            cuts=cuts or {},
            now_ms=self._clock.now_ms if self._is_zero_too_old else None,
        )

    def check(self, batch: PreparedBatch) -> Counter[str]:
        """Raise StartRefused unless the target would keep the batch. Return how many records had to be altered."""
        partition, records, summary, target = batch.partition, batch.records, batch.summary, self._target
        altered, smallest_ms = Counter[str](), summary.smallest_ms
        if smallest_ms <= 0 and (self._is_zero_too_old or not batch.data):  # librdkafka cannot send timestamp 0
            self._replace_timestamps(partition, records, altered)
        if not batch.data:
            self._adapt_to_librdkafka(batch, altered)
        if smallest_ms < 0 or self._find_violation(smallest_ms, summary.largest_ms, self._clock.now_ms()):
            self.check_timestamps(partition, records)
        if not summary.has_keys and target.is_compacted:
            raise StartRefused(
                f"{self._locate(partition, records, records.keys.index(None))} has no key, which the compacted topic "
                f"{target.name} rejects; set its cleanup.policy=delete"
            )
        self._check_record_sizes(partition, records, [len(batch.data)], batch.codec)
        self._partition_bytes[partition] += batch.size_bytes
        check_size(target, partition, self._partition_bytes[partition])
        return altered

    def check_timestamps(self, partition: int, records: RecordColumns) -> None:
        """Raise StartRefused if the target would reject a record for its timestamp, or delete it at once."""
        now_ms, target, times = self._clock.now_ms(), self._target, records.timestamps
        if NO_TIMESTAMP in times:  # brokers exempt it from all limits
            self._warn_once(partition, records, times.index(NO_TIMESTAMP), "no timestamp (-1), and is sent without one")
            times = [time_ms for time_ms in times if time_ms != NO_TIMESTAMP] or [now_ms]
        if violation := self._find_violation(min(times), max(times), now_ms):
            time_ms, (limit_ms, setting) = violation
            record = self._locate(partition, records, records.timestamps.index(time_ms))
            effect = "delete it at once" if setting == "retention.ms" else "reject it"
            direction, option = ("past", "--since") if time_ms < now_ms else ("future", "--until")
            raise StartRefused(
                f"{record} has timestamp {format_timestamp(time_ms)}, which is too far in the {direction}, "
                f"so topic {target.name} with {setting}={limit_ms} would {effect}; raise that setting, or select "
                f"records with {option}"
            )

    def _find_violation(self, smallest_ms: int, largest_ms: int, now_ms: int) -> tuple[int, tuple[int, str]] | None:
        """Return a timestamp that is beyond a limit of the target, and that limit."""
        if self._max_age is not None and now_ms - smallest_ms > self._max_age[0]:
            return smallest_ms, self._max_age
        if self._max_lead is not None and largest_ms - now_ms > self._max_lead[0]:
            return largest_ms, self._max_lead
        return None

    def _adapt_to_librdkafka(self, batch: PreparedBatch, altered: Counter[str]) -> None:
        """Make the header names sendable in place, count the records that change, and check all sizes."""
        partition, records = batch.partition, batch.records
        names = [name for headers in records.headers for name, _ in headers] if any(records.headers) else []
        if _UNSENDABLE.search("".join(set(names))):
            self._replace_header_names(partition, records, altered)
        value_lengths = list(map(len, filter(None, records.values)))
        largest_bytes = batch.size_bytes - sum(value_lengths) + max(value_lengths, default=0)
        largest_bytes += HEADER_BYTES + _MAX_RECORD_OVERHEAD_BYTES + 2 * _MAX_LENGTH_BYTES * len(names)
        if not self._is_compressed and (altered or largest_bytes > self._target.max_message_bytes):
            self._check_record_sizes(
                partition, records, map(_batch_bytes, records.keys, records.values, records.headers), Codec.NONE
            )

    def _replace_timestamps(self, partition: int, records: RecordColumns, altered: Counter[str]) -> None:
        now_ms = self._clock.now_ms()
        for index, time_ms in enumerate(records.timestamps):
            if time_ms == 0:
                records.timestamps[index] = now_ms
                self._count(Alteration.ZERO_TIMESTAMP, partition, records, index, altered)

    def _replace_header_names(self, partition: int, records: RecordColumns, altered: Counter[str]) -> None:
        for index, headers in enumerate(records.headers):
            sendable = tuple((_UNSENDABLE.sub("\ufffd", name), value) for name, value in headers)
            if sendable != headers:
                records.headers[index] = sendable
                self._count(Alteration.HEADER_NAME, partition, records, index, altered)

    def _count(
        self, kind: Alteration, partition: int, records: RecordColumns, index: int, altered: Counter[str]
    ) -> None:
        altered[kind] += 1
        self._warn_once(partition, records, index, ALTERATIONS[kind])

    def _warn_once(self, partition: int, records: RecordColumns, index: int, problem: str) -> None:
        if problem not in self._reported:
            self._reported.add(problem)
            self._warn(f"{self._locate(partition, records, index)} has {problem}")

    def _check_record_sizes(self, partition: int, records: RecordColumns, sizes: Iterable[int], codec: int) -> None:
        """Refuse a record that exceeds the target's `max.message.bytes`.

        *sizes* are those of batches with one record each. A prepared batch of several is never too large.
        """
        limit_bytes = self._target.max_message_bytes
        for index, size_bytes in enumerate(sizes):
            if size_bytes > limit_bytes:
                hint = ", or compress with -X compression.type=zstd" if codec == Codec.NONE else ""
                raise StartRefused(
                    f"{self._locate(partition, records, index)} needs {size_bytes} bytes, but topic "
                    f"{self._target.name} has max.message.bytes={limit_bytes}; raise that setting{hint}"
                )

    def _locate(self, partition: int, records: RecordColumns, index: int) -> str:
        return f"offset {records.offsets[index]} of {self._topic}-{partition}"


def _batch_bytes(key: bytes | None, value: bytes | None, headers: Headers) -> int:
    """Return the size of an uncompressed batch with only this record."""
    fields = [key, value, *(field for name, content in headers for field in (name.encode(), content))]
    lengths = [len(field or b"") for field in fields]
    body_bytes = 3 + _varint_bytes(len(headers)) + sum(_varint_bytes(length) + length for length in lengths)
    return HEADER_BYTES + _varint_bytes(body_bytes) + body_bytes


def _varint_bytes(length: int) -> int:
    return length.bit_length() // 7 + 1


# --- Keeps each record unique in a target that a replay writes outside of its transactions. No I/O.
# See `progress.py` for the whole rule and its terms. Such *plain* records are in the target before the checkpoint that
# counts them, so a run that is killed leaves a *tail* after the last span of a partition. These rules take the place of
# the transaction:
#
# 1. Before its first plain record, a run commits `PlainWrites`, with the target's end offsets. They stay in force until
#    a checkpoint ends them. Only a run that knows every record to be counted does that.
# 2. While they are in force, the target gets exactly the selected records, in order and at consecutive offsets. A run
#    stops if a batch is acknowledged at another offset. A skipped range is committed before any later record is sent,
#    so that all runs agree on the next record. `--append` accepts the records of others before a batch that was sent
#    only once, unless the run continues an interrupted one.
# 3. A later run compares each tail with the records that it has to send. If the tail is the beginning of those, the run
#    adds it to its checkpoints and sends the rest. Otherwise it stops. Compaction may have removed a record whose key
#    occurs again in the tail, because the offsets of the others still show its place.
# 4. A fence reaches only the coordinator, so a fenced run sends until its next commit. A run therefore sends only right
#    after a commit, and one that finds `PlainWrites` in force waits until the target's end offsets are steady.
# 5. That is not enough if a run is suspended, or a request is delayed. All runs therefore continue the producer id,
#    epoch and sequence numbers of the first. A leader accepts each sequence number once, whichever run sends it.
#
# librdkafka chooses its own producer id, and a leader forgets a producer whose last record has an old timestamp. Rule 5
# does not hold then. A record that is stored twice still stops the run that has stored it, by rule 2.
class UnprovenTail(TierdError):
    """The records after the last checkpoint are not known to be exactly the next ones of the source."""

    def __init__(self, target: str, partition: int, offset: int, finding: str) -> None:
        super().__init__(
            f"cannot prove that {target} has each record once: offset {offset} of {target}-{partition} {finding}. "
            f"Stop other producers, delete {target} in the target cluster, and repeat the command; or add "
            "--at-least-once, which continues and may duplicate records"
        )


class Tail:
    """The offsets [start, stop) of a target partition, which no checkpoint counts. It keeps 24 bytes of each record.

    Call `add` for its records, then `split` for the batches that remain to be replayed, and `finish` after the last.
    """

    def __init__(self, target: TargetTopic, partition: int, start: int, stop: int) -> None:
        self._target, self._partition, self._stop = target, partition, stop
        self._is_compacted = target.is_compacted
        self._offsets, self._times_ms, self._digests = array("q"), array("q"), array("q")
        self._last_offsets: dict[int, int] = {}
        """By the hash of a key, if the target is compacted."""
        self._next_offset = start
        self._next_index = 0
        self.deferred: list[Callable[[], None]] = []
        """The calls of the writer that must wait for the proof."""
        self.has_unknown_records = False

    @property
    def is_proven(self) -> bool:
        return self._next_offset == self._stop

    def add(self, record: Record) -> None:
        if record.offset >= self._stop:
            return
        self._offsets.append(record.offset)
        self._times_ms.append(record.timestamp_ms)
        self._digests.append(hash((record.key, record.value)))
        if self._is_compacted:
            self._last_offsets[hash(record.key)] = record.offset

    def split(self, batch: PreparedBatch, rules: BatchRules) -> Iterator[tuple[PreparedBatch, range | None]]:
        """Yield the parts of *batch* with their target offsets, or None if they must be sent. Raises UnprovenTail."""
        offsets = self._match(batch.records)
        builder, count = BatchBuilder(batch.partition, rules), len(offsets)
        is_split = 0 < count < batch.count
        index = 0
        for part in builder.rebuild(batch.records[:count], batch.codec) if is_split else [batch]:
            yield part, range(offsets[index], offsets[index + part.count - 1] + 1) if count else None
            index += part.count
        if is_split:
            yield from ((part, None) for part in builder.rebuild(batch.records[count:], batch.codec))

    def finish(self) -> None:
        """Raise UnprovenTail if the tail is longer than the source."""
        if not self.is_proven:
            raise self._explain("follows the last selected record, as after a write by another producer")

    def _match(self, records: RecordColumns) -> list[int]:
        """Return the target offsets of the first *records*, as far as the tail has them."""
        offsets = range(self._next_offset, min(self._next_offset + len(records), self._stop))
        for offset, time_ms, key, value in zip(offsets, records.timestamps, records.keys, records.values, strict=False):
            if self._next_index < len(self._offsets) and self._offsets[self._next_index] == offset:
                if not self._is_equal(self._next_index, time_ms, key, value):
                    causes = "another producer may have written it, or it was compacted, erased or lost since"
                    raise self._explain(f"is not the next archived record; {causes}")
                self._next_index += 1
            elif self._last_offsets.get(hash(key), -1) < offset:
                raise self._explain("has no record to compare, as after compaction, deletion or a transaction")
            self._next_offset = offset + 1
        return list(offsets)

    def _is_equal(self, index: int, time_ms: int, key: bytes | None, value: bytes | None) -> bool:
        """A replay may replace a timestamp that is not positive."""
        return self._digests[index] == hash((key, value)) and (self._times_ms[index] == time_ms or time_ms <= 0)

    def _explain(self, finding: str) -> UnprovenTail:
        return UnprovenTail(self._target.name, self._partition, self._next_offset, finding)


class SparseTail(Tail):
    """The tail of a schema log that release 0.4.0 has written, which may have markers and the records of others.

    Its offsets prove nothing, so the whole source is searched for in it. Such topics are small.
    """

    _has_unsent = False
    _matched = 0

    @property
    def is_proven(self) -> bool:
        return False

    def finish(self) -> None:
        self.has_unknown_records = self._matched < len(self._offsets)

    def _match(self, records: RecordColumns) -> list[int]:
        offsets = []
        for row in zip(records.timestamps, records.keys, records.values, strict=True):
            candidates = range(self._next_index, len(self._offsets))
            index = next((index for index in candidates if self._is_equal(index, *row)), None)
            if index is None:
                self._has_unsent = True
                continue
            self._next_offset, self._next_index = self._offsets[index], index + 1
            if self._has_unsent:
                raise self._explain("has an archived record, but an earlier one is missing")
            offsets.append(self._next_offset)
        self._matched += len(offsets)
        return offsets
