"""The contents of an export's progress file, and the state that they add up to. No I/O.

The file has one JSON document per line: an ExportJob, and then one Commit for each checkpoint. Field names are part
of the format.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from tierd.archive.records.events import MissingRecords
from tierd.archive.records.resume_epochs import ResumeEpoch
from tierd.archive.records.state_bounds import StateBounds

FLAG = "true"
VERSION = 4
"""Version 2 adds the Parquet column `time`, and version 4 the schema fields of decoded records."""
DECODING_FLAGS = ("--decode", "--connect-types", "--key-schema", "--value-schema")
_FLAGS = ("--by-date", "--text", "--latest-per-key", *DECODING_FLAGS)
_OPTIONS_BY_VERSION = {
    2: ("--by-date", "--grep", "--header"),
    3: ("--as-of",),
    4: ("--where", "--latest-per-key", *DECODING_FLAGS),
}


def required_version(options: Mapping[str, str | None]) -> int:
    """Return the version of a new export. A release refuses to continue an export of a version that it lacks."""
    given = {name for name, value in options.items() if value is not None}
    versions = [version for version, names in _OPTIONS_BY_VERSION.items() if given.intersection(names)]
    return max(versions, default=2 if options["--format"] == "parquet" else 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportJob:
    """What is exported to a target. It is fixed by the first run."""

    version: int = VERSION
    archive_id: str | None
    """None for a bucket that tierd has not initialized."""
    topic: str
    """The name in the exported records. Only the id decides whether a run continues the export."""
    topic_id: str
    options: dict[str, str | None]
    """The values of the options that determine the output, by option name. A flag has the value `FLAG`.

    `--since` and `--until` are as the user wrote them, and `--as-of` is always absolute.
    """
    since_ms: int | None
    until_ms: int | None
    bounds: StateBounds | None = None
    """Set with `--latest-per-key`."""

    @property
    def has_time(self) -> bool:
        return self.version >= 2

    @property
    def has_types(self) -> bool:
        return self.version >= 4

    @property
    def qualified_topic(self) -> str:
        """The name that selects the topic even after its own name has been reused."""
        return f"{self.topic.removesuffix(f'.{self.topic_id}')}.{self.topic_id}"

    def differences(self, other: ExportJob) -> Iterator[str]:
        """Describe how this job, which is the stored one, differs from *other*. A relative time equals itself."""
        if self.archive_id not in (None, other.archive_id):
            yield f"archive {self.archive_id}, not {other.archive_id or 'this one'}"
        if self.topic_id != other.topic_id:
            yield f"topic {self.qualified_topic}, not {other.qualified_topic}"
        same_times = {"--since": self.since_ms == other.since_ms, "--until": self.until_ms == other.until_ms}
        for name, value in other.options.items():
            if (stored := self.options.get(name)) == value or same_times.get(name):
                continue
            if name == "--encoding" and None in (stored, value):  # implied by the difference in --format
                continue
            requested = "which this command omits" if value is None else f"not {_describe(name, value)}"
            yield f"{_describe(name, stored)}, {requested}"


def _describe(name: str, value: str | None) -> str:
    if value == FLAG and name in _FLAGS:
        return name
    return f"no {name}" if value is None else f"{name} {value or repr(value)}"


class Omission(StrEnum):
    """What an export has passed without doing all that its options ask. The values are JSON keys too."""

    UNDECODABLE = "undecodable"
    """Keys and values that failed to decode."""
    WITHOUT_SCHEMA = "without_schema"
    """Keys and values that were not decoded, because they name no schema."""
    UNEVALUATED = "unevaluated"
    """Records for which `--where` could not be evaluated."""


@dataclass(frozen=True, slots=True)
class ExportedFile:
    name: str
    records: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Position:
    """Where a later run resumes a partition."""

    next_offset: int
    blocked_by: MissingRecords | None = None
    """The missing range that ended the partition. A later run tries it again."""


@dataclass(slots=True)
class Commit:
    """The changes since the previous checkpoint."""

    files: list[ExportedFile] = field(default_factory=list)
    positions: dict[int, Position] = field(default_factory=dict)
    epochs: dict[int, ResumeEpoch] = field(default_factory=dict)
    """Those of the positions, where they are known."""
    skipped: list[MissingRecords] = field(default_factory=list)
    """The missing ranges that the positions have passed."""
    run: str = ""
    """A random id of the run that made the commit, if its target has no lock."""
    counts: Counter[str] = field(default_factory=Counter)
    """By `Omission`."""
    has_doubts: bool | None = None
    """Whether the records up to here suggest a mistake in `--where`. None keeps the previous value.

    The note itself is not stored, because it quotes a record that the export may not include.
    """

    def __bool__(self) -> bool:
        return bool(self.files or self.positions or self.skipped)

    def apply(self, later: Commit) -> None:
        self.files += later.files
        self.positions |= later.positions
        self.epochs |= later.epochs
        self.run = later.run
        self.counts += later.counts
        self.has_doubts = self.has_doubts if later.has_doubts is None else later.has_doubts
        for missing in later.skipped:
            last = self.skipped[-1] if self.skipped else None
            is_adjacent = last is not None and (last.partition, last.stop) == (missing.partition, missing.start)
            if last and is_adjacent and (last.cause, last.is_accepted) == (missing.cause, missing.is_accepted):
                self.skipped[-1] = replace(last, stop=missing.stop)
            else:
                self.skipped.append(missing)

    @property
    def next_offsets(self) -> dict[int, int]:
        return {number: position.next_offset for number, position in self.positions.items()}

    @property
    def blocking(self) -> list[MissingRecords]:
        return [position.blocked_by for position in self.positions.values() if position.blocked_by is not None]

    @property
    def records(self) -> int:
        return sum(file.records for file in self.files)

    @property
    def size_bytes(self) -> int:
        return sum(file.size_bytes for file in self.files)
