"""Verifies that the WAL has the offsets after each partition's segments. Blocking.

A pass covers the objects that existed when it began. What seems lost is confirmed against the bucket at its end.
"""

import hashlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace

from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, intersect, merge_spans, subtract
from tierd.reader.listing.folders import PartitionKey
from tierd.reader.verify.checkpoint import Cost, VerifyCheckpoint, WalCursor, WalPartitionCursor
from tierd.reader.verify.findings import RECORDED_LOSS, FindingKind, RangeVerdict, Verdict, is_in_sample
from tierd.reader.wal.converted import ObjectDamage, find_missing_last, find_object_damage
from tierd.reader.wal.downloads import PIECE_BYTES, Chunk, WalObject, count_front_bytes, read_objects
from tierd.reader.wal.plan import PartitionPlan, RangeFilter, WalPlan, build_plan, plan_conversion
from tierd.reader.wal.spool import RangeSplitter
from tierd.reader.wal.stored_logs import StoredLog
from tierd.reader.wal.tail import expects_wal, read_wal_tail
from tierd.remote.errors import AccessRefused, KeyMismatch, KeyMissing, ObjectArchived
from tierd.remote.format.claims import OwnerClaim
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.wal.tables import to_row_key
from tierd.remote.object_keys import WalPosition
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch_walk import walk_bounds
from tierd.storage.format.segment_scan import scan_segment

_IN_WAL = "in the write-ahead log"
_LOST = "missing or corrupt in the write-ahead log, and in no segment"


@dataclass(slots=True)
class WalFindings:
    cursor: WalCursor | None = None
    """Set if the budget ran out. There are no ranges until the pass is complete."""
    ranges: dict[PartitionKey, list[RangeVerdict]] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


class _Coverage:
    """The offsets of one partition that intact ranges have."""

    def __init__(self, found: Sequence[Span]) -> None:
        self.limit = 0
        self._earlier = found
        self._start = self._stop = 0

    def list_spans(self) -> list[Span]:
        return merge_spans([*self._earlier, (self._start, self._stop)])

    def add(self, start: int, stop: int) -> None:
        if start >= self.limit:
            return
        if start != self._stop:
            self._earlier, self._start = self.list_spans(), start
        self._stop = min(stop, self.limit)

    def add_valid(self, start: int, stop: int, batches: memoryview, append_ms: int) -> None:
        """A `RangeSink` that adds the offsets before the first invalid batch."""
        ends = walk_bounds(batches, 0, start, stop)[2]
        if ends and ends[-1] == len(batches):
            self.add(start, stop)
            return
        scan = scan_segment(lambda at, size_bytes: batches[at : at + size_bytes], len(batches), start)
        valid_to = max((header.next_offset for _, header in scan if header.next_offset <= stop), default=start)
        self.add(start, stop if scan.problem is None and scan.next_offset <= stop else valid_to)


@dataclass(slots=True, kw_only=True)
class WalCheck:
    """Call `run` once. At least one object is checked, so that every run makes progress."""

    bucket: Bucket
    claims: Sequence[OwnerClaim]
    checkpoint: VerifyCheckpoint
    wants: Callable[[str, PartitionId], bool]
    existing: Sequence[PartitionKey]
    """The partitions that have objects."""
    allows: Callable[[Cost], bool]
    """Returns whether the budget has this much left."""
    on_object: Callable[[], None]
    _result: WalFindings = field(default_factory=WalFindings)

    def run(self) -> WalFindings:
        """Raise RemoteUnavailable."""
        try:
            self._check()
        except (NewerFormat, KeyMismatch) as error:
            self._result.problems.append(str(error))
        except (AccessRefused, ObjectArchived) as error:
            if isinstance(error, AccessRefused) and not error.denied:
                raise
            is_failure = isinstance(error, AccessRefused) and expects_wal(self.claims)
            messages = self._result.problems if is_failure else self._result.warnings
            messages.append(f"{self.bucket.keys.wal_folder} was not checked: {error}")
        return self._result

    def _check(self) -> None:
        cursor = self.checkpoint.wal
        plan = self._read_plan(self.claims) if cursor is None else self._resume_plan(cursor)
        if plan is None:
            return
        cursor = cursor or _start_cursor(plan)
        try:
            cursor = self._check_objects(plan, cursor)
        except KeyMissing as error:
            if isinstance(error, KeyMismatch):
                raise
            self._result.warnings.append(f"the records in {self.bucket.keys.wal_folder} were not checked: {error}")
            self.checkpoint = replace(self.checkpoint, deep=False)
            cursor = self._check_objects(plan, cursor)
        if cursor.after < cursor.last:
            self._result.cursor = cursor
        else:
            self._conclude(plan, cursor)

    def _read_plan(self, claims: Sequence[OwnerClaim] | None = None) -> WalPlan | None:
        return plan_conversion(self.bucket, self.wants, claims, self.existing)

    def _resume_plan(self, cursor: WalCursor) -> WalPlan:
        stored = {item.key.part: StoredLog(end=item.expected[0][0]) for item in cursor.partitions}
        return build_plan(read_wal_tail(self.bucket, self.claims), self.claims, stored)

    def _check_objects(self, plan: WalPlan, cursor: WalCursor) -> WalCursor:
        wanted = RangeFilter(plan, (item for item in plan.partitions.values() if item.added))
        coverage = {to_row_key(item.key.part): _Coverage(item.found) for item in cursor.partitions}
        remaining = {at: info for at, info in plan.tail.objects.items() if cursor.after < at <= cursor.last}
        damage, after = list(cursor.damage), cursor.after

        def reads_data(found: WalObject) -> bool:
            return self._is_deep(found.position) and (found.position >= plan.first or wanted.is_needed(found))

        admitted = dict(self._admit(remaining))
        with closing(read_objects(self.bucket, admitted, reads_data, self._count_front_bytes)) as objects:
            for found, chunks in objects:
                for key, limit in wanted.advance_to(found.position).items():
                    coverage[key].limit = limit
                damage += find_object_damage(self.bucket.keys, plan, found)
                damage += _check_ranges(found, chunks, coverage)
                after = found.position
                self.on_object()
                if not self.allows(Cost()):
                    break
        partitions = tuple(
            replace(item, found=tuple(covered.list_spans()))
            for item, covered in zip(cursor.partitions, coverage.values(), strict=True)
        )
        is_complete = after == max(remaining, default=after)
        return replace(cursor, after=cursor.last if is_complete else after, partitions=partitions, damage=tuple(damage))

    def _admit(self, objects: Mapping[WalPosition, ObjectInfo]) -> Iterator[tuple[WalPosition, ObjectInfo]]:
        total = Cost()
        for number, (position, info) in enumerate(objects.items()):
            front_bytes = self._count_front_bytes(info)
            rest_bytes = info.size - front_bytes if self._is_deep(position) else 0
            total = total.plus(Cost(1 + math.ceil(rest_bytes / PIECE_BYTES), front_bytes + rest_bytes))
            if number and not self.allows(total):
                return
            yield position, info

    def _count_front_bytes(self, info: ObjectInfo) -> int:
        return count_front_bytes(info, expects_data=self.checkpoint.deep)

    def _is_deep(self, position: WalPosition) -> bool:
        sample_id = Uuid(hashlib.sha256(str(position).encode()).digest()[:16])
        return self.checkpoint.deep and is_in_sample(sample_id, self.checkpoint.percent, self.checkpoint.turn)

    def _conclude(self, plan: WalPlan, cursor: WalCursor) -> None:
        result, keys = self._result, self.bucket.keys
        result.warnings += (_describe_reuse(item.key, item.reused) for item in plan.partitions.values() if item.reused)
        doubtful = {item.key.part for item in cursor.partitions if subtract(item.expected, item.found)}
        damage = [*cursor.damage, *find_missing_last(keys, plan)]
        is_resumed = self.checkpoint.wal is not None
        if plan.has_unknown_end or is_resumed:  # the segments of any partition may show that objects are missing
            plan = self._read_plan() or plan
        elif doubtful or damage or plan.tail.errors or plan.tail.record is None:
            plan = plan_conversion(self.bucket, lambda _, part: part in doubtful) or plan
        for item in cursor.partitions:
            result.ranges[item.key] = _judge(item, plan.partitions.get(item.key.part))
        result.problems += map(str, plan.tail.errors)
        if plan.has_unknown_end:
            key = keys.wal_object(plan.tail.last)
            result.problems.append(f"{key} is missing or corrupt, so it is unknown where the partitions end")
        if plan.tail.record is None and plan.tail.objects and not plan.tail.errors:
            result.warnings.append(f"{keys.wal_record} is missing; a loss of the newest WAL objects may go unnoticed")
        messages = dict.fromkeys(message for position, message in damage if position >= plan.first)
        result.warnings += (message for message in messages if message not in result.problems)


def add_wal_ranges(earlier: Sequence[RangeVerdict], in_wal: Sequence[RangeVerdict]) -> tuple[RangeVerdict, ...]:
    """Return a partition's verdicts in offset order. A loss that its head records is reported only once."""
    failed = [(item.start, item.stop) for item in earlier if item.verdict is Verdict.FAILURE]
    added = (
        replace(item, start=start, stop=stop)
        for item in in_wal
        for start, stop in subtract(
            [(item.start, item.stop)], failed if FindingKind.RECORDED_LOSS in item.kinds else ()
        )
    )
    return tuple(sorted((*earlier, *added), key=lambda item: item.start))


def _start_cursor(plan: WalPlan) -> WalCursor:
    partitions = tuple(
        WalPartitionCursor(
            topic=item.topic,
            topic_id=item.part.topic_id,
            partition=item.part.partition,
            since=item.since,
            expected=tuple(item.added),
        )
        for item in plan.partitions.values()
        if item.added
    )
    return WalCursor(last=plan.tail.state_position, partitions=partitions)


def _check_ranges(
    found: WalObject, chunks: Iterator[Chunk] | None, coverage: Mapping[bytes, _Coverage]
) -> list[ObjectDamage]:
    if chunks is None:
        for key, start, stop, _, _ in found.iterate_rows():
            if key in coverage:
                coverage[key].add(start, stop)
        return []
    rows = list(found.iterate_rows())
    splitter = RangeSplitter(found.info.key, chunks)
    splitter.split(rows, {key: coverage[key].add_valid for key, *_ in rows if key in coverage})
    error = splitter.error or next((chunk for chunk in chunks if not isinstance(chunk, memoryview)), None)
    return [] if error is None else [(found.position, str(error))]


def _judge(item: WalPartitionCursor, now: PartitionPlan | None) -> list[RangeVerdict]:
    """Offsets that were not found are lost only if the same objects must still have them *now*."""
    absent = subtract(item.expected, item.found)
    needed = now.added if now is not None and now.since == item.since else ()
    lost = [span for needed_span in needed for span in intersect(absent, *needed_span)]
    damaged = subtract(lost, () if now is None else now.stored.lost)
    verdicts = [RangeVerdict(Verdict.FAILURE, *span, (_LOST,), (FindingKind.WAL,)) for span in damaged]
    verdicts += (
        RangeVerdict(Verdict.FAILURE, *span, (RECORDED_LOSS,), (FindingKind.RECORDED_LOSS,))
        for span in subtract(lost, damaged)
    )
    verdicts += (
        RangeVerdict(Verdict.OK, *span, (_IN_WAL,), (FindingKind.WAL,)) for span in subtract(item.expected, absent)
    )
    return sorted(verdicts, key=lambda verdict: verdict.start)


def _describe_reuse(key: PartitionKey, span: Span) -> str:
    return (
        f"{key}: the write-ahead log has records at offsets {span[0]} to {span[1] - 1} that release 0.2.0 did not "
        "recover; it has assigned these offsets again"
    )
