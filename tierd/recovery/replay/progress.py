"""The checkpoints of `tierd replay`: how a replay resumes without duplicates. This module explains the whole rule.

A replay produces the archived records of a topic, the *source*, to a topic in a running cluster, the *target*. A *run*
is one execution of the command. Runs can be killed, repeated or started at the same time. Two things must never happen:

1. A `read_committed` consumer of the target gets a selected record twice, or lacks one without any run reporting that.
2. A consumer group gets an offset in the target that skips a record which it had not read in the source.

Each record is written once
---------------------------

Records are produced in Kafka transactions. The last record of each transaction is a *checkpoint*, which goes to the
compacted *progress topic* in the same cluster and describes that transaction. Kafka commits both or neither, so the sum
of the committed checkpoints is exactly what the replay has written. No state is kept on the host.

A checkpoint has the *position* of each partition that it advances, which is the source offset at which to resume, and
*spans*, which say where the records were stored. For example, in one partition:

    checkpoint   position   source offsets   target offsets
    0            105        [100, 105)       [0, 5)
    1            113        [110, 113)       [6, 9)          offset 5 is the commit marker of checkpoint 0

The next run resumes at source offset 113. A group that had committed offset 111 in the source gets offset 7.

Some clients deliver commit markers to the application. Unless the source is known to have had transactions, only the
checkpoints are therefore in transactions, and the records are *plain*. A run then compares the records after the last
span with those that it has to send. `record_checker.py` explains how that keeps the rule.

Runs continue each other if they have the same `ReplayKey`, which also gives them the same transactional id. Each run
takes these steps in order (`planner.py`):

1. It checks the sources and the targets.
2. It *fences* the earlier runs by initializing that id. Kafka completes or aborts their last transaction, and rejects
   their later writes. The checkpoints can now no longer change.
3. It reads and sums the checkpoints, and decides whether it may write (`target_history.py`).
4. It creates the missing topics.
5. It reads the archive from the positions (`topic_replay.py`), and commits records and checkpoints (`topic_writer.py`).
6. It translates and sets the group offsets, from committed spans only (`group_offsets.py`).

What threatens the rule
-----------------------

The run is killed, or a write fails
    The open transaction is aborted, at the latest by its timeout or the next fence. Consumers skip its records, and the
    next run sends them again.
The response to a commit is lost
    The run need not know the outcome. The next one finds the checkpoint if, and only if, the records are committed.
A second run starts
    It fences the first, which fails at its next write.
The target is deleted and created again
    Checkpoints name the target's topic id. Those of another id are *stale*: they are ignored and deleted, and the
    replay starts again. In a cluster without topic ids, they are stale if all end offsets of the target are 0.
The target has lost its end, a checkpoint is unreadable, or the checkpoint numbers have a hole
    The run refuses to write, because it cannot know what the target has.
An unclean election removes the newest checkpoints, or lets another producer replace the target's end
    Committed records then follow the last span. Other producers also cause that without an election, so the run
    continues with a warning, and compares them with the records that it sends (`topic_replay.py`). If it repeats
    one, or cannot compare them, its checkpoints say so. All later runs then warn too, and no `--consistent` cut of
    this replay is guaranteed.
The filters change
    That is another replay, and the rule holds for each one separately. It refuses a target that has records when it
    begins, unless `--append` accepts the risk of duplicates. Two replays that differ only in their times also
    fence each other. If two others begin at the same time, the second to write to a partition warns.
The archive replaces offsets below a position, as after an unclean election in the source
    The checkpoints have each position's leader epoch, which shows that (`resume_epochs.py`). The replay continues, and
    every later run reports it.
Records cannot be read from the archive
    Their partition stops before them, unless `--skip-missing` is set or the archive records them as lost for good (an
    *accepted gap*). If it continues, the checkpoint lists them, and every later run reports them again.

`--at-least-once` allows duplicates. It uses no transactions and fences nothing. A checkpoint is still written only
after its records are acknowledged, so none is lost.

The progress topic
------------------

Each checkpoint has the next number of its replay, and with it a new key, so compaction removes only deleted ones. To
bound their size, a run can replace them with a *summary* (`topic_writer.py`). That is a series of further checkpoints
which takes effect when its last one is committed. A *restart record* makes all earlier records about a target stale,
for `--restart`. Further records say which group offsets a replay has set, and which topics `--live-only` has
selected (`request.py`).

This module encodes and sums these records, without I/O. remote/LAYOUT.md, "Replay checkpoints", specifies the format.
"""

import dataclasses
import hashlib
import json
from base64 import b64decode, b64encode
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, astuple, dataclass, field, replace
from typing import Any, NamedTuple

from tierd.base.errors import StartRefused, UsageError
from tierd.base.text import printable
from tierd.query.records.events import MissingCause, MissingRecords
from tierd.query.records.resume_epochs import ResumeEpoch, StateBounds
from tierd.query.records.selection import Selection

_VERSION = 1
_EXTENDED_VERSION = 2
"""For a checkpoint with `left_out` or `summary`, so that a release that would ignore these refuses to resume."""
_PLAIN_VERSION = 3
"""For one with `plain`, likewise."""
SKIPPED_ENTRIES = 5
"""The size of a skipped range in *entries*, the unit in which checkpoints are measured. A span is one entry."""
_HEADER_ENTRIES = 10
"""The size of the fields that every checkpoint has."""
_OFFSETS_PREFIX = b"offsets:"
_SELECTED_PREFIX = b"selected:"
_RESTART_PREFIX = b"restart:"
"""No topic name has a colon, so a release that knows only checkpoints ignores these records."""

ProgressRecord = tuple[bytes, bytes | None]
"""The key and the value of a record in the progress topic. A value of None deletes the key."""
OwnOffsets = dict[int, list[int]]
"""By partition, the offsets that a group can have if only replays have set it. Empty once a consumer has moved it."""


@dataclass(frozen=True, slots=True)
class ReplayKey:
    """What identifies a replay: its source, its target and its filters. Runs with equal keys continue each other."""

    archive_id: str | None
    """None for a bucket that only Aiven's plugin has written."""
    topic_id: str
    """The id of the source."""
    target: str
    selection: Selection
    as_of_ms: int | None = None

    @property
    def id(self) -> str:
        return _digest([self.archive_id, self.topic_id, self.target, _encode_selection(self)])

    @property
    def transactional_id(self) -> str:
        """The transactional id of this replay.

        It ignores the times, so that a run with a relative time fences its predecessor too.
        """
        timeless = replace(self.selection, since_ms=None, until_ms=None, max_lateness_ms=None)
        return f"tierd-replay-{replace(self, selection=timeless, as_of_ms=None).id}"


class ReplayedRange(NamedTuple):
    """Consecutive replayed records of a partition. Each range starts at the first record and ends after the last.

    A range is *dense* if each of its offsets is one of these records.
    """

    partition: int
    source_start: int
    source_stop: int
    target_start: int
    target_stop: int
    records: int
    size_bytes: int

    @property
    def is_source_dense(self) -> bool:
        """False if compaction, transaction markers, aborted records or a filter have left holes."""
        return self.source_stop - self.source_start == self.records

    @property
    def is_target_dense(self) -> bool:
        """False if another producer's records, duplicates or, in a summary, commit markers are among the records."""
        return self.target_stop - self.target_start == self.records

    def join(self, later: ReplayedRange) -> ReplayedRange:
        return self._replace(
            source_stop=later.source_stop,
            target_stop=later.target_stop,
            records=self.records + later.records,
            size_bytes=self.size_bytes + later.size_bytes,
        )


@dataclass(frozen=True, slots=True)
class PlainWrites:
    """Says that plain records may follow the last spans. The offsets are the target's, and 0 for other partitions."""

    starts: Mapping[int, int]
    """The end offsets before the first of these records."""
    producer: tuple[int, int] | None = None
    """The producer id and epoch with which they are sent. None if a later run cannot continue its sequence numbers."""
    sequence_starts: Mapping[int, int] = field(default_factory=dict)
    """The offsets of the records to which that producer gives sequence number 0."""
    is_sparse: bool = False
    """Whether release 0.4.0 has begun them. It never ended them, and it wrote markers among them."""


@dataclass(slots=True)
class Progress:
    """What has been replayed, either by one transaction or by a whole replay.

    The first is a *step*, the content of one checkpoint. The second is the sum of the steps, which `add` builds. Only
    a sum uses `checkpoints`, `first_checkpoint` and `stored_entries`.
    """

    positions: dict[int, int] = field(default_factory=dict)
    """The source offset at which each partition resumes."""
    spans: list[ReplayedRange] = field(default_factory=list)
    """In the order in which they were written, and so ascending within each partition."""
    skipped: list[MissingRecords] = field(default_factory=list)
    """The ranges that could not be read, and that the positions have passed."""
    altered: Counter[str] = field(default_factory=Counter)
    """The number of records for each `Alteration`."""
    checkpoints: int = 0
    """The number that the next checkpoint gets. It also counts those that a summary has replaced."""
    left_out: set[tuple[int, int, int]] = field(default_factory=set)
    """The partition, first offset and producer id of each source transaction that was passed without its records,
    because it was still open at the time at which `--consistent` ended the replay."""
    first_checkpoint: int = 0
    """A summary has replaced the checkpoints below this number."""
    stored_entries: int = field(default=0, compare=False)
    """The size of the checkpoints that were added, in entries."""
    unevaluated: int = 0
    """The number of records that were passed because `--where` could not be evaluated."""
    has_doubts: bool | None = None
    """Whether the records so far suggest a mistake in `--where`. None in a step that does not change that."""
    bounds: StateBounds | None = None
    """With `--latest-per-key`, the offsets at which the first run took the state, so that later runs take the same.
    The first checkpoint and the first one of each summary have it."""
    after_unknown: bool = False
    """Whether records were sent that may repeat committed ones that no checkpoint describes."""
    plain: PlainWrites | None = None
    """In a step, those that begin or change. In a sum, those that are in force."""
    ends_plain: bool = False
    """Whether the spans up to this step count all plain records."""
    epochs: dict[int, ResumeEpoch] = field(default_factory=dict)
    """Those of the positions, where they are known."""

    @property
    def records(self) -> int:
        return sum(span.records for span in self.spans)

    def count_entries(self) -> int:
        """Return the size as one checkpoint, in which a span counts as 1."""
        return _HEADER_ENTRIES + len(self.positions) + len(self.spans) + SKIPPED_ENTRIES * len(self.skipped)

    def spans_by_partition(self) -> dict[int, list[ReplayedRange]]:
        by_partition = defaultdict(list)
        for span in self.spans:
            by_partition[span.partition].append(span)
        return dict(by_partition)

    def find_tail_starts(self, partitions: Iterable[int]) -> dict[int, int]:
        """Return the target offsets from which *partitions* may have plain records that no span counts."""
        if self.plain is None:
            return {}
        ends = {span.partition: span.target_stop for span in self.spans}
        return {number: max(self.plain.starts.get(number, 0), ends.get(number, 0)) for number in partitions}

    def add(self, later: Progress) -> None:
        """Add the step of the next checkpoint."""
        self.positions |= later.positions
        self.epochs |= later.epochs
        self.spans += later.spans
        self.skipped += later.skipped
        self.altered += later.altered
        self.checkpoints += 1
        self.left_out |= later.left_out
        self.stored_entries += later.count_entries()
        self.unevaluated += later.unevaluated
        self.has_doubts = self.has_doubts if later.has_doubts is None else later.has_doubts
        self.bounds = self.bounds or later.bounds
        self.after_unknown |= later.after_unknown
        self.plain = None if later.ends_plain else later.plain or self.plain

    def replace_with(self, summary: Iterable[Progress]) -> None:
        """Continue with the checkpoints of a *summary* that has been stored."""
        self.first_checkpoint = self.checkpoints
        self.positions = {}
        self.spans = []
        self.skipped = []
        self.altered = Counter()
        self.stored_entries = 0
        self.unevaluated = 0
        for step in summary:
            self.add(step)


@dataclass(slots=True)
class TargetHistory:
    """What the progress topic has about one target topic."""

    replays: dict[ReplayKey, Progress] = field(default_factory=dict)
    stale_keys: list[bytes] = field(default_factory=list)
    """The records for deleted topics of the same name, and those from before a restart or a summary."""
    own_offsets: dict[tuple[str, str], OwnOffsets] = field(default_factory=dict)
    """By the id of the archived topic and the group."""
    selected_id: str | None = None
    """The id of the archived topic that a run with `--live-only` has selected for this target."""
    restart_offsets: Mapping[int, int] | None = None
    """The target's end offsets at the last restart."""
    restart_record: ProgressRecord | None = None
    """Set if this run restarts. It must be stored before anything else."""
    start_offsets: Mapping[int, int] = field(default_factory=dict)
    """The target's log start offsets."""
    end_offsets: Mapping[int, int] = field(default_factory=dict)
    """The target's end offsets before this run."""
    empty_ends: Mapping[int, int] | None = None
    """The target's end offsets, if this run has required it to be empty."""
    has_unknown_records: bool = False
    """Whether this run resumes, although committed records follow the spans of all replays."""

    @property
    def is_restarted(self) -> bool:
        return self.restart_record is not None

    def find_span_ends(self) -> dict[int, int]:
        """Return the offset after the last span of any replay by partition, but at least the log start offset."""
        ends = dict(self.start_offsets)
        for progress in self.replays.values():
            for span in progress.spans:
                ends[span.partition] = max(ends.get(span.partition, 0), span.target_stop)
        return ends


# --- encoding --------------------------------------------------------------------------------------------------------


def target_of(record_key: bytes) -> str:
    """Return the name of the target that a record of the progress topic is about."""
    name, _, _ = record_key.partition(b"/")
    for prefix in (_OFFSETS_PREFIX, _SELECTED_PREFIX, _RESTART_PREFIX):
        name = name.removeprefix(prefix)
    return name.decode(errors="replace")


def encode_own_offsets(key: ReplayKey, target_id: str | None, group: str, offsets: OwnOffsets) -> ProgressRecord:
    record_key = _OFFSETS_PREFIX + f"{key.target}/{target_id or ''}/{_digest([key.topic_id, group])}".encode()
    return record_key, _encode(target_id=target_id, topic_id=key.topic_id, group=group, offsets=sorted(offsets.items()))


def encode_selected(key: ReplayKey, target_id: str | None) -> ProgressRecord:
    """Return the record that makes later runs with `--live-only` keep the source."""
    record_key = _SELECTED_PREFIX + f"{key.target}/{target_id or ''}".encode()
    return record_key, _encode(target_id=target_id, topic_id=key.topic_id)


def encode_restart(target: str, target_id: str | None, ends: Mapping[int, int]) -> ProgressRecord:
    """Return the record that makes all earlier records for the target stale. A target to be created has no id."""
    return _RESTART_PREFIX + f"{target}/".encode(), _encode(target_id=target_id, offsets=sorted(ends.items()))


def _encode(**fields: object) -> bytes:
    return json.dumps({"version": _VERSION, **fields}, separators=(",", ":")).encode()


def encode_checkpoint_key(key: ReplayKey, target_id: str | None, number: int) -> bytes:
    return f"{key.target}/{target_id or ''}/{key.id}/{number}".encode()


def encode_checkpoint(
    key: ReplayKey, target_id: str | None, number: int, step: Progress, summary: range | None = None
) -> tuple[bytes, bytes]:
    """Return the key and the value of the record. *summary* has the numbers of the summary that it is a part of."""
    document: dict[str, Any] = {
        "archive_id": key.archive_id,
        "topic_id": key.topic_id,
        "target_id": target_id,
        "selection": _encode_selection(key),
        "number": number,
        "positions": list(step.positions.items()),
        "spans": step.spans,
        "skipped": [_encode_missing(missing) for missing in step.skipped if not missing.is_accepted],
        "altered": step.altered,
    }
    optional = {
        "accepted": [_encode_missing(missing) for missing in step.skipped if missing.is_accepted] or None,
        "epochs": [(partition, *astuple(epoch)) for partition, epoch in step.epochs.items()] or None,
        "unevaluated": step.unevaluated or None,
        "has_doubts": step.has_doubts,
        "bounds": step.bounds and asdict(step.bounds),
        "after_unknown": step.after_unknown or None,
        "ends_plain": step.ends_plain or None,
    }
    document |= {name: value for name, value in optional.items() if value is not None}
    if step.left_out:
        document |= {"version": _EXTENDED_VERSION, "left_out": sorted(step.left_out)}
    if summary is not None:
        document |= {"version": _EXTENDED_VERSION, "summary": [summary.start, summary.stop]}
    if step.plain is not None:
        document |= {"version": _PLAIN_VERSION, "plain": asdict(step.plain)}
    return encode_checkpoint_key(key, target_id, number), _encode(**document)


def _encode_missing(missing: MissingRecords) -> dict[str, Any]:
    """`is_accepted` is not part of the stored format."""
    return {name: value for name, value in asdict(missing).items() if name != "is_accepted"}


def _encode_selection(key: ReplayKey) -> dict[str, Any]:
    """Return the filters as JSON values. Unset ones are omitted, so that adding a filter changes no existing id.

    `--as-of` is stored as a filter, so that a release that lacks it refuses to resume.
    """
    selection = key.selection
    fields = {item.name: getattr(selection, item.name) for item in dataclasses.fields(selection)}
    fields["key"] = None if selection.key is None else _encode_base64(selection.key)
    fields["headers"] = [[_encode_base64(name), _encode_base64(value)] for name, value in selection.headers] or None
    fields["latest_per_key"] = selection.latest_per_key or None
    fields["decoding"] = selection.decoding or None
    fields["as_of_ms"] = key.as_of_ms
    return {name: value for name, value in fields.items() if value is not None}


def _encode_base64(data: bytes) -> str:
    return b64encode(data).decode()


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:24]


# --- parsing and summing ---------------------------------------------------------------------------------------------


class _Checkpoint(NamedTuple):
    record_key: bytes
    replay: ReplayKey
    number: int
    step: Progress
    summary: range
    """The numbers of the summary that it is a part of. Empty for the checkpoint of a transaction with records."""


def parse_history(
    records: Iterable[ProgressRecord], target: str, target_id: str | None, *, is_unwritten: bool
) -> TargetHistory:
    """Sum the committed records of the progress topic that are about *target*, in the order of the log.

    *is_unwritten* says that all end offsets of the target are 0, which is the only sign of a new topic in a cluster
    without topic ids. Raises StartRefused if a checkpoint is invalid or missing.
    """
    current, keys_before_restart = _split_at_last_restart(records)
    history = TargetHistory(stale_keys=keys_before_restart)
    is_recreated_without_id = target_id is None and is_unwritten
    checkpoints: dict[ReplayKey, dict[int, _Checkpoint]] = defaultdict(dict)
    for record_key, value in current.items():
        with _parsing(record_key):
            document = _parse_document(value)
            is_about_this_topic = document["target_id"] == target_id
            if record_key.startswith(_RESTART_PREFIX):  # never stale: without it, the records before it would return
                history.restart_offsets = _parse_restart_offsets(document, target_id)
            elif not is_about_this_topic:
                history.stale_keys.append(record_key)
            elif record_key.startswith(_OFFSETS_PREFIX):
                history.own_offsets[document["topic_id"], document["group"]] = _parse_own_offsets(document)
            elif record_key.startswith(_SELECTED_PREFIX):
                history.selected_id = document["topic_id"]
            elif is_recreated_without_id:
                history.stale_keys.append(record_key)
            else:
                checkpoint = _parse_checkpoint(record_key, document, target)
                checkpoints[checkpoint.replay][checkpoint.number] = checkpoint
    for replay, by_number in checkpoints.items():
        progress = _sum_checkpoints(by_number, target)
        history.replays[replay] = progress
        summarized = (checkpoint for checkpoint in by_number.values() if checkpoint.number < progress.first_checkpoint)
        history.stale_keys += [checkpoint.record_key for checkpoint in summarized]
    return history


def parse_selected(records: Iterable[ProgressRecord], target: str, target_id: str | None) -> str | None:
    """Return `TargetHistory.selected_id`, whatever the state of the checkpoints is. Raises StartRefused."""
    relevant = ((key, value) for key, value in records if key.startswith((_SELECTED_PREFIX, _RESTART_PREFIX)))
    return parse_history(relevant, target, target_id, is_unwritten=False).selected_id


def has_checkpoints(records: Iterable[ProgressRecord], target: str, target_id: str | None) -> bool:
    """Return whether a run has written to this target since its last restart. The checkpoints are not parsed."""
    current, _ = _split_at_last_restart(records)
    return any(key.startswith(f"{target}/{target_id or ''}/".encode()) for key in current)


def _split_at_last_restart(records: Iterable[ProgressRecord]) -> tuple[dict[bytes, bytes], list[bytes]]:
    """Return the last value of each key that was written since the last restart, and the other undeleted keys."""
    before: dict[bytes, bytes | None] = {}
    since: dict[bytes, bytes | None] = {}
    for key, value in records:
        if key.startswith(_RESTART_PREFIX):
            before |= since
            since = {}
        before.pop(key, None)
        since[key] = value
    current = {key: value for key, value in since.items() if value is not None}
    stale_keys = [key for key, value in before.items() if value is not None]
    return current, stale_keys


def _sum_checkpoints(by_number: Mapping[int, _Checkpoint], target: str) -> Progress:
    """Sum the last complete summary and the checkpoints after it. Raises StartRefused if a number is missing.

    A killed run may have left an incomplete summary. Its checkpoints only use up their numbers, because those that it
    was to replace still count.
    """
    summary = _find_last_complete_summary(by_number.values())
    progress = Progress(checkpoints=summary.start, first_checkpoint=summary.start)
    for number in range(summary.start, max(by_number) + 1):
        if number not in by_number:
            raise StartRefused(
                f"the progress topic has lost checkpoint {number} of a replay into {target}, so that replay cannot "
                "be resumed; replay into a new topic"
            )
        checkpoint = by_number[number]
        is_of_incomplete_summary = bool(checkpoint.summary) and number not in summary
        progress.add(Progress() if is_of_incomplete_summary else checkpoint.step)
    return progress


def _find_last_complete_summary(checkpoints: Iterable[_Checkpoint]) -> range:
    """Return the numbers of the last summary whose final checkpoint exists, or an empty range at 0."""
    complete = [checkpoint.summary for checkpoint in checkpoints if checkpoint.number == checkpoint.summary.stop - 1]
    return max(complete, key=lambda summary: summary.start, default=range(0))


@contextmanager
def _parsing(record_key: bytes) -> Iterator[None]:
    try:
        yield
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError, UsageError) as error:
        name = printable(record_key.decode(errors="replace"))
        raise StartRefused(
            f"cannot parse the checkpoint {name} in the progress topic: {printable(str(error))}; "
            "upgrade tierd, or choose another topic with --progress-topic"
        ) from None


def _parse_document(value: bytes) -> dict[str, Any]:
    document: dict[str, Any] = json.loads(value)
    if document["version"] not in (_VERSION, _EXTENDED_VERSION, _PLAIN_VERSION):
        raise ValueError("a newer version of tierd wrote it")
    return document


def _parse_restart_offsets(document: dict[str, Any], target_id: str | None) -> dict[int, int] | None:
    """Return the end offsets in a restart record, or None if they are those of a deleted topic of the same name."""
    end_offsets = {int(partition): int(end) for partition, end in document["offsets"]}
    return end_offsets if document["target_id"] in (target_id, None) else None


def _parse_own_offsets(document: dict[str, Any]) -> OwnOffsets:
    return {int(partition): list(map(int, offsets)) for partition, offsets in document["offsets"]}


def _parse_checkpoint(record_key: bytes, document: dict[str, Any], target: str) -> _Checkpoint:
    filters = document["selection"]
    as_of_ms = filters.pop("as_of_ms", None)
    replay = ReplayKey(
        archive_id=document["archive_id"],
        topic_id=document["topic_id"],
        target=target,
        selection=_parse_selection(filters),
        as_of_ms=None if as_of_ms is None else int(as_of_ms),
    )
    summary = range(*document.get("summary", (0, 0)))
    return _Checkpoint(record_key, replay, int(document["number"]), _parse_step(document), summary)


def _parse_step(document: dict[str, Any]) -> Progress:
    skipped = _parse_missing(document["skipped"], is_accepted=False)
    accepted = _parse_missing(document.get("accepted", ()), is_accepted=True)
    left_out = document.get("left_out", ())
    return Progress(
        positions={int(partition): int(offset) for partition, offset in document["positions"]},
        epochs={
            int(partition): ResumeEpoch(int(offset), int(epoch), bool(is_replaced))
            for partition, offset, epoch, is_replaced in document.get("epochs", ())
        },
        spans=[ReplayedRange(*map(int, row)) for row in document["spans"]],
        skipped=skipped + accepted,
        altered=Counter({str(kind): int(count) for kind, count in document["altered"].items()}),
        left_out={(int(partition), int(first), int(producer_id)) for partition, first, producer_id in left_out},
        unevaluated=int(document.get("unevaluated", 0)),
        has_doubts=bool(document["has_doubts"]) if "has_doubts" in document else None,
        bounds=_parse_bounds(document["bounds"]) if "bounds" in document else None,
        after_unknown=bool(document.get("after_unknown")),
        plain=_parse_plain(document),
        ends_plain=bool(document.get("ends_plain")),
    )


def _parse_plain(document: dict[str, Any]) -> PlainWrites | None:
    if "plain_from" in document:
        return PlainWrites({0: int(document["plain_from"])}, is_sparse=True)
    if (fields := document.get("plain")) is None:
        return None
    starts, sequence_starts = (
        {int(partition): int(offset) for partition, offset in fields[name].items()}
        for name in ("starts", "sequence_starts")
    )
    producer = None
    if fields["producer"] is not None:
        producer_id, epoch = map(int, fields["producer"])
        producer = producer_id, epoch
    return PlainWrites(starts, producer, sequence_starts, bool(fields["is_sparse"]))


def _parse_missing(rows: Iterable[dict[str, Any]], *, is_accepted: bool) -> list[MissingRecords]:
    return [MissingRecords(**{**row, "cause": MissingCause(row["cause"])}, is_accepted=is_accepted) for row in rows]


def _parse_selection(fields: dict[str, Any]) -> Selection:
    """Raises TypeError for a filter of a later release, so that such a replay is never resumed without it."""
    parsers: dict[str, Any] = {
        "key": b64decode,
        "partitions": lambda numbers: tuple(map(int, numbers)),
        "read_committed": bool,
        "headers": lambda pairs: tuple((b64decode(name), b64decode(value)) for name, value in pairs),
        "grep": str,
        "where": str,
        "latest_per_key": bool,
        "decoding": lambda flags: tuple(map(str, flags)),
    }
    return Selection(**{name: parsers.get(name, int)(value) for name, value in fields.items()})


def _parse_bounds(fields: dict[str, Any]) -> StateBounds:
    end_offsets = {int(partition): int(offset) for partition, offset in fields["end_offsets"].items()}
    return StateBounds(
        end_offsets,
        compacted=list(map(int, fields["compacted"])),
        undecodable=list(map(int, fields["undecodable"])),
        sharing_keys=list(map(int, fields.get("sharing_keys", ()))),
        compared=list(map(int, fields.get("compared", ()))),
        had_missing=bool(fields.get("had_missing")),
    )
