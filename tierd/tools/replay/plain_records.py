"""Keeps each record unique in a target that a replay writes outside of its transactions. No I/O.

See `progress.py` for the whole rule and its terms. Such *plain* records are in the target before the checkpoint that
counts them, so a run that is killed leaves a *tail* after the last span of a partition. These rules take the place of
the transaction:

1. Before its first plain record, a run commits `PlainWrites`, with the target's end offsets. They stay in force until a
   checkpoint ends them. Only a run that knows every record to be counted does that.
2. While they are in force, the target gets exactly the selected records, in order and at consecutive offsets. A run
   stops if a batch is acknowledged at another offset. A skipped range is committed before any later record is sent, so
   that all runs agree on the next record. `--append` accepts the records of others before a batch that was sent only
   once, unless the run continues an interrupted one.
3. A later run compares each tail with the records that it has to send. If the tail is the beginning of those, the run
   adds it to its checkpoints and sends the rest. Otherwise it stops. Compaction may have removed a record whose key
   occurs again in the tail, because the offsets of the others still show its place.
4. A fence reaches only the coordinator, so a fenced run sends until its next commit. A run therefore sends only right
   after a commit, and one that finds `PlainWrites` in force waits until the target's end offsets are steady.
5. That is not enough if a run is suspended, or a request is delayed. All runs therefore continue the producer id, epoch
   and sequence numbers of the first. A leader accepts each sequence number once, whichever run sends it.

librdkafka chooses its own producer id, and a leader forgets a producer whose last record has an old timestamp. Rule 5
does not hold then. A record that is stored twice still stops the run that has stored it, by rule 2.
"""

from array import array
from collections.abc import Callable, Iterator

from tierd.archive.records.batch_builder import BatchBuilder, BatchRules, PreparedBatch
from tierd.base.errors import TierdError
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import Record
from tierd.tools.replay.target_policy import TargetTopic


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
                    raise self._explain("is not the next archived record; another producer may have written it")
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
