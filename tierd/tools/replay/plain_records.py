"""Keeps each record unique in a partition that a replay writes outside of its transactions. No I/O.

See `progress.py` for the whole rule and its terms. Such *plain* records go only to partition 0 of a schema log
(`schema_logs.py`). They are in the target before the checkpoint that counts them, so a run that is killed leaves
*uncounted* records after the last span. These steps take the place of the transaction:

1. Before the first plain record, a checkpoint stores the target's end offset, from which such records may follow.
2. They are sent with the producer id and epoch of the transactions, so the leader drops a retried batch.
3. A later run compares the uncounted records with those that it has to send. It adds the ones that it finds to its
   checkpoints, and does not send them.
4. A fence reaches only the coordinator. If records remain to be sent, the run therefore writes an abort marker to the
   partition, after which its leader rejects the earlier runs too. It repeats step 3, and sends the rest.

librdkafka cannot send records outside of a transaction. With it, a schema log gets a producer that is only idempotent,
and step 4 is left out. Two runs at the same time can then repeat records.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby

from tierd.archive.records.batch_builder import BatchBuilder, BatchRules, PreparedBatch
from tierd.base.errors import StartRefused
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import Record

PLAIN_PARTITION = 0


@dataclass(frozen=True, slots=True)
class UncountedRecords:
    """The result of step 3."""

    target_offsets: dict[int, int] = field(default_factory=dict)
    """By source offset, ascending. They are the first of the records that remain to be replayed."""
    has_unknown: bool = False
    """Whether the target also has other records after the last span."""
    has_unsent: bool = False
    """Whether the source has further records."""

    def split(self, batch: PreparedBatch, rules: BatchRules, target: str) -> Iterator[tuple[PreparedBatch, int | None]]:
        """Yield the parts of *batch*, each with its offset in the target, or None if it must be sent."""
        last_found = next(reversed(self.target_offsets), -1)
        if batch.partition != PLAIN_PARTITION or batch.source_start > last_found:
            yield batch, None
            return
        offsets = batch.records.offsets

        def find_shift(index: int) -> int | None:
            """Records that are adjacent in the target have the same result."""
            found = self.target_offsets.get(offsets[index])
            return None if found is None else found - index

        builder = BatchBuilder(batch.partition, rules)
        for shift, grouped in groupby(range(batch.count), find_shift):
            indexes = list(grouped)
            if shift is None and offsets[indexes[0]] < last_found:
                raise _explain_hole(target, offsets[indexes[0]])
            for part in builder.rebuild(batch.records[indexes[0] : indexes[-1] + 1], batch.codec):
                yield part, self.target_offsets.get(part.source_start)


def match_uncounted(stored: Sequence[Record], remaining: Iterable[RecordColumns], target: str) -> UncountedRecords:
    """Find the *remaining* records of the source among those that are *stored* in the target after the last span.

    Raises StartRefused if the target has one of them without an earlier one.
    """
    by_content: dict[tuple[bytes | None, bytes | None], list[Record]] = defaultdict(list)
    for record in stored:
        by_content[record.key, record.value].append(record)
    found: dict[int, int] = {}
    next_offset = 0
    end_offset = stored[-1].offset + 1 if stored else 0
    first_unsent = None
    for offset, time_ms, key, value, _ in (row for block in remaining for row in zip(*block.columns, strict=True)):
        candidates = (record for record in by_content.get((key, value), ()) if record.offset >= next_offset)
        # A replay replaces a timestamp that is not positive.
        equal = next((record for record in candidates if record.timestamp_ms == time_ms or time_ms <= 0), None)
        if equal is None:
            first_unsent = offset if first_unsent is None else first_unsent
            if next_offset == end_offset:
                break
        elif first_unsent is not None:
            raise _explain_hole(target, first_unsent)
        else:
            found[offset] = equal.offset
            next_offset = equal.offset + 1
    return UncountedRecords(found, has_unknown=len(found) < len(stored), has_unsent=first_unsent is not None)


def _explain_hole(target: str, source_offset: int) -> StartRefused:
    return StartRefused(
        f"{target} lacks the record at archived offset {source_offset}, but an interrupted run has sent later ones; "
        f"delete {target} in the target cluster, and repeat the command"
    )
