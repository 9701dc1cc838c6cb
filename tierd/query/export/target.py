"""The commit protocol of an export, which is the same for a directory and a bucket. Blocking.

A data file is stored under a hidden name. It is then recorded in the progress file, and only then renamed. So every
visible file is complete and final, and the next run finishes a rename or deletes an unrecorded file.
"""

import re
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import BinaryIO, Protocol

from pydantic import TypeAdapter, ValidationError

from tierd.base.bounded_input import check_json_limits
from tierd.base.errors import StartRefused, TierdError
from tierd.base.text import counted, format_topic_command, printable
from tierd.query.export.file_encoders import FileFormat
from tierd.query.records.events import MissingRecords
from tierd.query.records.resume_epochs import ResumeEpoch, StateBounds
from tierd.remote.object_keys import MAX_DOCUMENT_BYTES

# --- The contents of an export's progress file, and the state that they add up to. No I/O.
# The file has one JSON document per line: an ExportJob, and then one Commit for each checkpoint. Field names are part
# of the format.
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


# --- The steps of a commit.
_JOB, _COMMIT = TypeAdapter(ExportJob), TypeAdapter(Commit)


class HiddenFile(Protocol):
    """A data file under its temporary name. Call `finish` or `discard`."""

    def write(self, data: bytes, position: int) -> None:
        """Append *data*. *position* is the size so far."""

    def finish(self) -> None:
        """Close the file. The next commit waits until it is durable."""

    def discard(self) -> None: ...


class ExportTarget(ABC):
    """Use it from one thread, and not at all after a write has failed.

    The methods of a directory raise DiskFull and OSError, and those of a bucket also the errors of its store.
    """

    kind: str
    """What messages call the target."""

    def __init__(self, location: str, job: ExportJob, run: str = "") -> None:
        self.location, self._run = location, run
        self.job = job
        """After `load`, this is the job of the first run, with the times as that run resolved them."""
        self.committed = Commit()
        """The sum of all commits."""
        self._progress_bytes = 0
        """The length of the valid lines of the progress file."""
        self._unrenamed: dict[str, str] = {}
        self._abandoned: list[str] = []
        self._start_over = f"export to an empty {self.kind}"

    @property
    def is_resumed(self) -> bool:
        return self._progress_bytes > 0

    def load(self) -> None:
        """Read the progress file, and compare it with the job and the files.

        Raises StartRefused if the target has other contents, and TierdError if its files are damaged.
        """
        if (file := self._open_progress()) is None:
            for name, _ in self._list():
                raise StartRefused(f"{self.location} has other files, such as {printable(name)}; {self._start_over}")
            return
        with file:
            stored = self._read_progress(file)
        if differences := "; ".join(stored.differences(self.job)):
            command = "its command"
            if stored.topic_id != self.job.topic_id:
                command += f" as {format_topic_command('export', printable(stored.qualified_topic, 1000))}"
            raise StartRefused(
                f"{self.location} has a different export ({printable(differences, 1000)}); "
                f"repeat {command} to continue it, or {self._start_over}"
            )
        self.job = stored
        self._check_files(
            {n: size for n, size in self._list() if DATA_FILE.fullmatch(n) or TEMPORARY_FILE.fullmatch(n)}
        )

    def recover(self) -> None:
        """Finish the recorded renames, and delete what an interrupted run did not record."""
        self._rename(self._unrenamed)
        if self._abandoned:
            self._delete_abandoned(self._abandoned)

    def start(self) -> None:
        """Create the progress file if this is the first run. It must exist before any data file."""
        if not self.is_resumed:
            self._record(_JOB.dump_json(self.job))

    def create(self, name: str) -> HiddenFile:
        """Begin the data file that a commit will rename to *name*."""
        return self._create(temporary_name(name, self._run))

    def commit(self, commit: Commit) -> None:
        """Record a checkpoint durably, and rename its files, which must be finished."""
        commit.run = self._run
        if commit.files:
            self._sync_files()
        self._record(_COMMIT.dump_json(commit))
        self.committed.apply(commit)
        self._rename({temporary_name(file.name, self._run): file.name for file in commit.files})

    @abstractmethod
    def _open_progress(self) -> BinaryIO | None: ...

    @abstractmethod
    def _append_progress(self, line: bytes) -> None:
        """Durably write *line* after the first `_progress_bytes`. The first line creates the file atomically."""

    @abstractmethod
    def _list(self) -> Iterator[tuple[str, int | None]]:
        """Yield the name and size of each file, including those in date folders. Other entries have no size."""

    @abstractmethod
    def _create(self, name: str) -> HiddenFile: ...

    @abstractmethod
    def _sync_files(self) -> None:
        """Make the finished files durable under their temporary names."""

    @abstractmethod
    def _rename(self, names: Mapping[str, str]) -> None:
        """Durably rename each key to its value."""

    @abstractmethod
    def _delete_abandoned(self, names: list[str]) -> None: ...

    def _describe(self, name: str) -> str:
        return f"{self.location.removesuffix('/')}/{name}"

    def _record(self, document: bytes) -> None:
        self._append_progress(document + b"\n")
        self._progress_bytes += len(document) + 1

    def _read_progress(self, file: BinaryIO) -> ExportJob:
        """An invalid last line is an interrupted commit, and is ignored."""
        path = self._describe(PROGRESS)
        lines = _read_lines(file, path)
        try:
            job = _JOB.validate_json(first := next(lines, b""))
        except ValidationError:
            raise TierdError(f"line 1 of {path} is corrupt; {self._start_over}") from None
        if job.version > VERSION:
            raise StartRefused(f"{path} was written by a newer tierd; upgrade tierd, or {self._start_over}")
        self._progress_bytes = len(first)
        for number, line in enumerate(lines, 2):
            if (commit := _parse_commit(line)) is not None:
                self.committed.apply(commit)
                self._progress_bytes += len(line)
            elif file.read(1):
                raise TierdError(f"line {number} of {path} is corrupt; {self._start_over}")
        return job

    def _check_files(self, sizes: dict[str, int | None]) -> None:
        """Compare the target's files with the committed ones, and note those to rename and those that are abandoned.

        Only the last commit can have files to rename, because each run renames before it commits anything else.
        """
        problems = []
        for file in self.committed.files:
            name = file.name
            if name not in sizes and (hidden := temporary_name(name, self.committed.run)) in sizes:
                self._unrenamed[hidden], name = name, hidden
            if (size_bytes := sizes.pop(name, None)) is None:
                problems.append(f"{self._describe(name)} is missing")
            elif size_bytes != file.size_bytes:
                problems.append(f"{self._describe(name)} has {size_bytes} bytes instead of {file.size_bytes}")
        if problems:
            others = f" ({counted(len(problems) - 1, 'other file is', 'other files are')} damaged too)"
            remedy = f"put back the original, or {self._start_over}"
            raise TierdError(f"{problems[0]}{others if problems[1:] else ''}; {remedy}")
        if unknown := min(filter(DATA_FILE.fullmatch, sizes), default=None):
            raise StartRefused(
                f"{self._describe(unknown)} is not recorded in {PROGRESS}, so its records could be exported twice; "
                f"move it away, or {self._start_over}"
            )
        self._abandoned = list(sizes)


def _read_lines(file: BinaryIO, path: str) -> Iterator[bytes]:
    """Yield the lines of the progress file, which grows with each commit. Raises LimitExceeded."""
    while line := file.readline(MAX_DOCUMENT_BYTES + 1):
        check_json_limits(line, f"{path}: a line", MAX_DOCUMENT_BYTES)
        yield line


def _parse_commit(line: bytes) -> Commit | None:
    try:
        commit = _COMMIT.validate_json(line)
    except ValidationError:
        return None
    return commit if line.endswith(b"\n") and all(DATA_FILE.fullmatch(file.name) for file in commit.files) else None


# --- The names of an export's files, relative to its target. DuckDB and Spark skip those that start with a period.
PROGRESS = ".tierd-export"
DATE_FOLDER = "date="
DATA_FILE = re.compile(rf"({DATE_FOLDER}[\w-]+/)?part-\d{{5}}-\d{{20}}\.(jsonl|parquet)")
TEMPORARY_FILE = re.compile(r"\.part-\d{5}-\d{20}(\.[0-9a-f]+)?\.tmp")


def data_file_name(partition: int, first_offset: int, file_format: FileFormat) -> str:
    """The name omits the topic, because Spark ignores files whose names start with `_` or `.`."""
    return f"part-{partition:05}-{first_offset:020}.{file_format}"


def parse_data_file_name(name: str) -> tuple[int, int]:
    """Return the partition and the first offset."""
    _, partition, first_offset = _stem(name).split("-")
    return int(partition), int(first_offset)


def temporary_name(name: str, run: str) -> str:
    """Return the hidden name under which a file is written.

    It needs no folder, because each offset is in one file only. *run* is `Commit.run`.
    """
    return f".{_stem(name)}.{run}.tmp" if run else f".{_stem(name)}.tmp"


def _stem(name: str) -> str:
    return name.rpartition("/")[2].partition(".")[0]
