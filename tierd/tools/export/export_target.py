"""The commit protocol of an export, which is the same for a directory and a bucket. Blocking.

A data file is stored under a hidden name. It is then recorded in the progress file, and only then renamed. So every
visible file is complete and final, and the next run finishes a rename or deletes an unrecorded file.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from typing import BinaryIO, Protocol

from pydantic import TypeAdapter, ValidationError

from tierd.base.bounded_input import check_json_limits
from tierd.base.errors import StartRefused, TierdError
from tierd.base.shell_command import format_topic_command
from tierd.base.text import counted, printable
from tierd.remote.object_limits import MAX_DOCUMENT_BYTES
from tierd.tools.export.file_names import DATA_FILE, PROGRESS, TEMPORARY_FILE, temporary_name
from tierd.tools.export.progress import VERSION, Commit, ExportJob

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
