"""The progress of `tierd replay`: the records that it stores in a Kafka topic, their keys and their sum. No I/O.

Each transaction adds one checkpoint under a new key, so compaction removes only those that were deleted. A summary is a
range of checkpoints that replaces all earlier ones once it is complete.
remote/LAYOUT.md, "Replay checkpoints", describes the format.
"""

import dataclasses
import hashlib
import json
from base64 import b64decode, b64encode
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NamedTuple

from tierd.archive.records.events import MissingCause, MissingRecords
from tierd.archive.records.selection import Selection
from tierd.archive.records.state_bounds import StateBounds
from tierd.base.errors import StartRefused, UsageError
from tierd.base.text import printable

_VERSION = 1
_EXTENDED_VERSION = 2
"""For a checkpoint with `left_out` or `summary`, so that a release that would ignore these refuses to resume."""
SKIPPED_ENTRIES = 5
_HEADER_ENTRIES = 10
"""The size of a skipped range, and of the other fields of a checkpoint, in the unit of `Progress.count_entries`."""
_OFFSETS, _RESTART = b"offsets:", b"restart:"
"""Key prefixes. No topic name has a colon, so a release that knows only checkpoints ignores these records."""

ProgressRecord = tuple[bytes, bytes | None]
OwnOffsets = dict[int, list[int]]
"""By partition, the offsets that a group can have if only replays have set it. Empty once a consumer has moved it."""


@dataclass(frozen=True, slots=True)
class ReplayKey:
    """Runs with equal keys continue each other."""

    archive_id: str | None
    """None for a bucket that only Aiven's plugin has written."""
    topic_id: str
    target: str
    selection: Selection
    as_of_ms: int | None = None

    @property
    def id(self) -> str:
        return _digest([self.archive_id, self.topic_id, self.target, _encode_selection(self)])

    @property
    def transactional_id(self) -> str:
        """It ignores the times, so that a run with a relative time fences its predecessor too."""
        timeless = replace(self.selection, since_ms=None, until_ms=None, max_lateness_ms=None)
        return f"tierd-replay-{replace(self, selection=timeless, as_of_ms=None).id}"


class Span(NamedTuple):
    """Consecutive replayed records of a partition. Each range starts at the first record and ends after the last."""

    partition: int
    source_start: int
    source_stop: int
    target_start: int
    target_stop: int
    records: int
    size_bytes: int

    @property
    def is_source_dense(self) -> bool:
        return self.source_stop - self.source_start == self.records

    @property
    def is_target_dense(self) -> bool:
        """False if another producer has written between the records, or some were sent twice."""
        return self.target_stop - self.target_start == self.records

    def join(self, later: "Span") -> "Span":
        return self._replace(
            source_stop=later.source_stop,
            target_stop=later.target_stop,
            records=self.records + later.records,
            size_bytes=self.size_bytes + later.size_bytes,
        )


@dataclass(slots=True)
class Progress:
    """What one transaction has replayed, or the sum of several."""

    positions: dict[int, int] = field(default_factory=dict)
    """The source offset at which each partition resumes."""
    spans: list[Span] = field(default_factory=list)
    skipped: list[MissingRecords] = field(default_factory=list)
    altered: Counter[str] = field(default_factory=Counter)
    """The number of records for each `Alteration`."""
    checkpoints: int = 0
    """The number of the next checkpoint."""
    left_out: set[tuple[int, int, int]] = field(default_factory=set)
    """The partition, first offset and producer id of each transaction that was passed because it was open at a cut."""
    first_checkpoint: int = 0
    """A summary has replaced the checkpoints below this number."""
    stored_entries: int = field(default=0, compare=False)
    """The size of the checkpoints that were added."""
    unevaluated: int = 0
    """The number of records that were passed because `--where` could not be evaluated."""
    bounds: StateBounds | None = None
    """With `--latest-per-key`, the first checkpoint and the first one of each summary have it."""

    @property
    def records(self) -> int:
        return sum(span.records for span in self.spans)

    def count_entries(self) -> int:
        """Return the size as one checkpoint, in which a span counts as 1."""
        return _HEADER_ENTRIES + len(self.positions) + len(self.spans) + SKIPPED_ENTRIES * len(self.skipped)

    def spans_by_partition(self) -> dict[int, list[Span]]:
        found = defaultdict(list)
        for span in self.spans:
            found[span.partition].append(span)
        return dict(found)

    def add(self, later: "Progress") -> None:
        self.positions |= later.positions
        self.spans += later.spans
        self.skipped += later.skipped
        self.altered += later.altered
        self.checkpoints += 1
        self.left_out |= later.left_out
        self.stored_entries += later.count_entries()
        self.unevaluated += later.unevaluated
        self.bounds = self.bounds or later.bounds

    def replace_with(self, summary: Iterable["Progress"]) -> None:
        """Continue with the checkpoints of a *summary* that has been stored."""
        self.positions, self.spans, self.skipped, self.altered = {}, [], [], Counter()
        self.first_checkpoint, self.stored_entries = self.checkpoints, 0
        self.unevaluated = 0
        for part in summary:
            self.add(part)


@dataclass(slots=True)
class TargetHistory:
    """What the progress topic has about one target topic."""

    replays: dict[ReplayKey, Progress] = field(default_factory=dict)
    stale_keys: list[bytes] = field(default_factory=list)
    """The records for deleted topics of the same name, and those from before a restart or a summary."""
    own_offsets: dict[tuple[str, str], OwnOffsets] = field(default_factory=dict)
    """By the id of the archived topic and the group."""
    restart_offsets: Mapping[int, int] | None = None
    """The target's end offsets at the last restart."""
    restart_record: ProgressRecord | None = None
    """Set if this run restarts. It must be stored before anything else."""
    start_offsets: Mapping[int, int] = field(default_factory=dict)
    """The target's log start offsets."""

    @property
    def is_restarted(self) -> bool:
        return self.restart_record is not None


def target_of(record_key: bytes) -> str:
    return record_key.partition(b"/")[0].removeprefix(_OFFSETS).removeprefix(_RESTART).decode(errors="replace")


def encode_own_offsets(key: ReplayKey, target_id: str | None, group: str, offsets: OwnOffsets) -> ProgressRecord:
    record_key = _OFFSETS + f"{key.target}/{target_id or ''}/{_digest([key.topic_id, group])}".encode()
    return record_key, _encode(target_id=target_id, topic_id=key.topic_id, group=group, offsets=sorted(offsets.items()))


def encode_restart(target: str, target_id: str | None, ends: Mapping[int, int]) -> ProgressRecord:
    """Return the record that makes all earlier records for the target stale. A planned target has no id."""
    return _RESTART + f"{target}/".encode(), _encode(target_id=target_id, offsets=sorted(ends.items()))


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
    if accepted := [_encode_missing(missing) for missing in step.skipped if missing.is_accepted]:
        document["accepted"] = accepted
    if step.unevaluated:
        document["unevaluated"] = step.unevaluated
    if step.bounds is not None:
        document["bounds"] = asdict(step.bounds)
    if step.left_out:
        document |= {"version": _EXTENDED_VERSION, "left_out": sorted(step.left_out)}
    if summary is not None:
        document |= {"version": _EXTENDED_VERSION, "summary": [summary.start, summary.stop]}
    return encode_checkpoint_key(key, target_id, number), _encode(**document)


def _encode_missing(missing: MissingRecords) -> dict[str, Any]:
    """Earlier releases refuse a range with any further field."""
    return {name: value for name, value in asdict(missing).items() if name != "is_accepted"}


def _parse_missing(rows: Iterable[dict[str, Any]], *, is_accepted: bool) -> list[MissingRecords]:
    return [MissingRecords(**{**row, "cause": MissingCause(row["cause"])}, is_accepted=is_accepted) for row in rows]


def parse_history(
    records: Iterable[ProgressRecord], target: str, target_id: str | None, *, is_unwritten: bool
) -> TargetHistory:
    """Sum the committed records of the progress topic that are about *target*, in the order of the log.

    *is_unwritten* says that all end offsets of the target are 0, which is the only sign of a new topic in a cluster
    without topic ids. Raises StartRefused if a checkpoint is invalid or missing.
    """
    current, superseded = _find_current(records)
    history = TargetHistory(stale_keys=superseded)
    steps: dict[ReplayKey, dict[int, _Checkpoint]] = defaultdict(dict)
    for record_key, value in current.items():
        with _parsing(record_key):
            document = json.loads(value)
            if document["version"] not in (_VERSION, _EXTENDED_VERSION):
                raise ValueError("a newer version of tierd wrote it")
            is_of_target = document["target_id"] == target_id
            if record_key.startswith(_RESTART):  # it is never deleted, because the records before it would return
                ends = {int(number): int(end) for number, end in document["offsets"]}
                history.restart_offsets = ends if is_of_target or document["target_id"] is None else None
            elif is_of_target and record_key.startswith(_OFFSETS):
                offsets = {int(number): list(map(int, row)) for number, row in document["offsets"]}
                history.own_offsets[document["topic_id"], document["group"]] = offsets
            elif not is_of_target or (target_id is None and is_unwritten):
                history.stale_keys.append(record_key)
            else:
                as_of_ms = document["selection"].pop("as_of_ms", None)
                selection = _parse_selection(document["selection"])
                key = ReplayKey(
                    document["archive_id"], document["topic_id"], target, selection, as_of_ms and int(as_of_ms)
                )
                summary = range(*document.get("summary", (0, 0)))
                steps[key][int(document["number"])] = _Checkpoint(record_key, _parse_step(document), summary)
    for key, numbered in steps.items():
        progress = history.replays[key] = _sum_checkpoints(numbered, target)
        history.stale_keys += [item.key for number, item in numbered.items() if number < progress.first_checkpoint]
    return history


class _Checkpoint(NamedTuple):
    key: bytes
    step: Progress
    summary: range
    """Empty unless it is a part of one."""


def _sum_checkpoints(numbered: Mapping[int, _Checkpoint], target: str) -> Progress:
    """Sum the last complete summary and the checkpoints after it. A killed run may have left an incomplete one."""
    complete = [item.summary for number, item in numbered.items() if number == item.summary.stop - 1]
    summary = max(complete, key=lambda item: item.start, default=range(0))
    progress = Progress(checkpoints=summary.start, first_checkpoint=summary.start)
    for number in range(summary.start, max(numbered) + 1):
        if number not in numbered:
            raise StartRefused(
                f"the progress topic has lost checkpoint {number} of a replay into {target}, so that replay cannot "
                "be resumed; replay into a new topic"
            )
        progress.add(numbered[number].step if number in summary or not numbered[number].summary else Progress())
    return progress


def _find_current(records: Iterable[ProgressRecord]) -> tuple[dict[bytes, bytes], list[bytes]]:
    """Return the last value of each key that was written since the last restart, and the other undeleted keys."""
    current, superseded = dict[bytes, bytes | None](), dict[bytes, bytes | None]()
    for key, value in records:
        if key.startswith(_RESTART):
            current, superseded = {}, superseded | current
        superseded.pop(key, None)
        current[key] = value
    stale = [key for key, value in superseded.items() if value is not None]
    return {key: value for key, value in current.items() if value is not None}, stale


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


def _parse_step(document: dict[str, Any]) -> Progress:
    return Progress(
        {int(partition): int(offset) for partition, offset in document["positions"]},
        [Span(*map(int, row)) for row in document["spans"]],
        _parse_missing(document["skipped"], is_accepted=False)
        + _parse_missing(document.get("accepted", ()), is_accepted=True),
        Counter({str(kind): int(count) for kind, count in document["altered"].items()}),
        left_out={(int(number), int(first), int(producer)) for number, first, producer in document.get("left_out", ())},
        unevaluated=int(document.get("unevaluated", 0)),
        bounds=_parse_bounds(document["bounds"]) if "bounds" in document else None,
    )


def _parse_bounds(fields: dict[str, Any]) -> StateBounds:
    end_offsets = {int(partition): int(offset) for partition, offset in fields["end_offsets"].items()}
    return StateBounds(end_offsets, list(map(int, fields["compacted"])), list(map(int, fields["undecodable"])))


def _encode_selection(key: ReplayKey) -> dict[str, Any]:
    """Unset filters are omitted, so that a filter of a later release does not change existing ids.

    `--as-of` is stored as a filter, so that a release that lacks it refuses to resume.
    """
    selection = key.selection
    fields = {item.name: getattr(selection, item.name) for item in dataclasses.fields(selection)}
    fields |= {"key": None if selection.key is None else b64encode(selection.key).decode()}
    fields |= {"headers": [[b64encode(item).decode() for item in pair] for pair in selection.headers] or None}
    fields |= {"latest_per_key": selection.latest_per_key or None, "decoding": selection.decoding or None}
    fields |= {"as_of_ms": key.as_of_ms}
    return {name: value for name, value in fields.items() if value is not None}


def _parse_selection(fields: dict[str, Any]) -> Selection:
    """Raises TypeError for a filter of a later release, so that such a replay is never resumed without it."""
    parsers: dict[str, Any] = {"key": b64decode, "partitions": lambda row: tuple(map(int, row)), "read_committed": bool}
    parsers |= {"headers": lambda pairs: tuple((b64decode(name), b64decode(data)) for name, data in pairs), "grep": str}
    parsers |= {"where": str, "latest_per_key": bool, "decoding": lambda flags: tuple(map(str, flags))}
    return Selection(**{name: parsers.get(name, int)(value) for name, value in fields.items()})


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:24]
