"""The progress of `tierd replay`: the checkpoints that it stores in a Kafka topic, their key and their sum. No I/O.

Each transaction adds one checkpoint under a new key, so compaction removes only those that were deleted.
remote/LAYOUT.md, "Replay checkpoints", describes the format.
"""

import dataclasses
import hashlib
import json
from base64 import b64decode, b64encode
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NamedTuple

from tierd.archive.records.events import MissingCause, MissingRecords
from tierd.archive.records.selection import Selection
from tierd.base.errors import StartRefused, UsageError
from tierd.remote.status.failures import printable

_VERSION = 1


@dataclass(frozen=True, slots=True)
class ReplayKey:
    """Runs with equal keys continue each other."""

    archive_id: str | None
    """None for a bucket that only Aiven's plugin has written."""
    topic_id: str
    target: str
    selection: Selection

    @property
    def id(self) -> str:
        return _digest([self.archive_id, self.topic_id, self.target, _encode_selection(self.selection)])

    @property
    def transactional_id(self) -> str:
        """It ignores the times, so that a run with a relative time fences its predecessor too."""
        timeless = replace(self.selection, since_ms=None, until_ms=None, max_lateness_ms=None)
        return f"tierd-replay-{replace(self, selection=timeless).id}"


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
    def is_target_dense(self) -> bool:
        """False if another producer has written between the records."""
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

    @property
    def records(self) -> int:
        return sum(span.records for span in self.spans)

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


@dataclass(slots=True)
class TargetHistory:
    """What the progress topic has about one target topic."""

    replays: dict[ReplayKey, Progress] = field(default_factory=dict)
    stale_keys: list[bytes] = field(default_factory=list)
    """The checkpoints for deleted topics of the same name."""


def key_prefix(target: str) -> bytes:
    return f"{target}/".encode()


def encode_checkpoint(key: ReplayKey, target_id: str | None, number: int, step: Progress) -> tuple[bytes, bytes]:
    """Return the key and the value of the checkpoint record."""
    document = {
        "version": _VERSION,
        "archive_id": key.archive_id,
        "topic_id": key.topic_id,
        "target_id": target_id,
        "selection": _encode_selection(key.selection),
        "number": number,
        "positions": list(step.positions.items()),
        "spans": step.spans,
        "skipped": [asdict(missing) for missing in step.skipped],
        "altered": step.altered,
    }
    record_key = key_prefix(key.target) + f"{target_id or ''}/{key.id}/{number}".encode()
    return record_key, json.dumps(document, separators=(",", ":")).encode()


def parse_history(
    records: Iterable[tuple[bytes, bytes | None]], target: str, target_id: str | None, *, is_unwritten: bool
) -> TargetHistory:
    """Sum the committed records of the progress topic whose keys start with `key_prefix(target)`.

    *is_unwritten* says that all end offsets of the target are 0, which is the only sign of a new topic in a cluster
    without topic ids. Raises StartRefused if a checkpoint is invalid or missing.
    """
    history = TargetHistory()
    steps: dict[ReplayKey, dict[int, Progress]] = defaultdict(dict)
    for record_key, value in dict(records).items():
        if value is None:
            continue
        try:
            document = json.loads(value)
            if document["version"] != _VERSION:
                raise ValueError("a newer version of tierd wrote it")
            if document["target_id"] != target_id or (target_id is None and is_unwritten):
                history.stale_keys.append(record_key)
                continue
            selection = _parse_selection(document["selection"])
            key = ReplayKey(document["archive_id"], document["topic_id"], target, selection)
            steps[key][int(document["number"])] = _parse_step(document)
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError, UsageError) as error:
            name = printable(record_key.decode(errors="replace"))
            raise StartRefused(
                f"cannot parse the checkpoint {name} in the progress topic: {printable(str(error))}; "
                "upgrade tierd, or choose another topic with --progress-topic"
            ) from None
    for key, numbered in steps.items():
        progress = history.replays[key] = Progress()
        for number in range(len(numbered)):
            if number not in numbered:
                raise StartRefused(
                    f"the progress topic has lost checkpoint {number} of a replay into {target}, so that replay cannot "
                    "be resumed; replay into a new topic"
                )
            progress.add(numbered[number])
    return history


def _parse_step(document: dict[str, Any]) -> Progress:
    return Progress(
        {int(partition): int(offset) for partition, offset in document["positions"]},
        [Span(*map(int, row)) for row in document["spans"]],
        [MissingRecords(**{**row, "cause": MissingCause(row["cause"])}) for row in document["skipped"]],
        Counter({str(kind): int(count) for kind, count in document["altered"].items()}),
    )


def _encode_selection(selection: Selection) -> dict[str, Any]:
    """Unset filters are omitted, so that a filter of a later release does not change existing ids."""
    fields = {item.name: getattr(selection, item.name) for item in dataclasses.fields(selection)}
    fields |= {"key": None if selection.key is None else b64encode(selection.key).decode()}
    fields |= {"headers": [[b64encode(item).decode() for item in pair] for pair in selection.headers] or None}
    return {name: value for name, value in fields.items() if value is not None}


def _parse_selection(fields: dict[str, Any]) -> Selection:
    """Raises TypeError for a filter of a later release, so that such a replay is never resumed without it."""
    parsers: dict[str, Any] = {"key": b64decode, "partitions": lambda row: tuple(map(int, row)), "read_committed": bool}
    parsers |= {"headers": lambda pairs: tuple((b64decode(name), b64decode(data)) for name, data in pairs), "grep": str}
    return Selection(**{name: parsers.get(name, int)(value) for name, value in fields.items()})


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:24]
