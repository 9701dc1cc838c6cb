"""Checks that the target topic will accept and keep each record, and finds what cannot be sent unchanged. No I/O.

The checks use the summary of a batch, and visit its records only to describe a problem or to adapt them to librdkafka.
"""

import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import StrEnum
from math import inf

from tierd.archive.records.batch_builder import BatchRules, PreparedBatch
from tierd.base.clock import Clock, format_timestamp
from tierd.base.errors import StartRefused
from tierd.storage.format.batch_header import HEADER_BYTES, NO_TIMESTAMP
from tierd.storage.format.compression import Codec
from tierd.storage.format.record_columns import Headers, RecordColumns
from tierd.tools.replay.pacing import SLICES_PER_S
from tierd.tools.replay.progress import ReplayedRange
from tierd.tools.replay.target_policy import TargetTopic, check_size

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
