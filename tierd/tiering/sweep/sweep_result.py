"""The result of a sweep, and the running totals from which it is built. Performs no I/O."""

from collections.abc import Iterable
from dataclasses import dataclass

from tierd.archive.catalog.refused_deletes import REFUSED_RETRY_MS, RefusedDelete
from tierd.base.errors import TierdError
from tierd.base.text import counted
from tierd.remote.metadata.purge_record import Damage
from tierd.tiering.model.command_results import CommandOutcome
from tierd.tiering.sweep.orphans import LeftoverKind

MAX_ROWS = 1000
"""Limits the rows in a result. The totals include all leftovers."""


@dataclass(frozen=True, slots=True)
class SweptRow:
    """An unused object, segment or multipart upload that a sweep found, and whether it was deleted."""

    kind: str
    keys: tuple[str, ...]
    bytes: int
    why: str
    gone: bool
    refused: str | None = None
    """Why the bucket refused to delete it."""
    until_ms: int | None = None
    """The end of the object lock, if the server reported it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SweepResult:
    outcome: CommandOutcome
    detail: str = ""
    rows: tuple[SweptRow, ...] = ()
    found: int = 0
    """The number of leftovers of all kinds."""
    gone: int = 0
    """The number deleted, or deletable in a dry run. `bytes` is their size."""
    bytes: int = 0
    unexplained: int = 0
    versions: int | None = None
    """The number of noncurrent versions and delete markers. None if versioning is disabled or unknown."""
    version_bytes: int = 0
    kept_version_bytes: int = 0
    """The size of the noncurrent versions that a purge has decided to keep."""
    damage: tuple[Damage, ...] = ()
    """The latest changes for which a purge keeps the archive as it was."""
    refused: tuple[RefusedDelete, ...] = ()
    """All refused deletes, including those of retention."""
    not_checked: tuple[str, ...] = ()
    """Why the old versions were not counted."""


class SweepTally:
    """Sums up the rows of a sweep, and keeps only as many as a result lists."""

    def __init__(self) -> None:
        self.damage: tuple[Damage, ...] = ()
        self.purge_error: TierdError | None = None
        self._not_checked: tuple[str, ...] = ()
        self._skipped_purge = ""
        self._versions: int | None = None
        self._version_bytes = self._kept_version_bytes = 0
        self._listed: list[SweptRow] = []
        self._found = self._gone = self._gone_bytes = self._unexplained = 0
        self._refused = self._refused_bytes = 0
        self._first_refusal = ""
        self._locked_until_ms: int | None = None

    def add_versions(self, count: int, size_bytes: int) -> None:
        self._versions = (self._versions or 0) + count
        self._version_bytes += size_bytes

    def skip_versions(self, reason: str, *, was_purge: bool) -> None:
        """A skipped purge fails the result. Unlike `purge_error`, it does not affect the daemon's health."""
        self._versions = None
        self._not_checked = (reason,)
        self._skipped_purge = f"old versions were not deleted: {reason}" if was_purge else ""

    def add(self, rows: Iterable[SweptRow]) -> None:
        for row in rows:
            self._listed.append(row)
            self._found += 1
            self._unexplained += row.kind == LeftoverKind.UNEXPLAINED
            if row.gone:
                self._gone += 1
                self._gone_bytes += row.bytes
            elif row.kind == LeftoverKind.VERSION and row.refused is None:
                self._kept_version_bytes += row.bytes
            if row.refused is not None:
                self._refused += 1
                self._refused_bytes += row.bytes
                self._first_refusal = self._first_refusal or row.refused
                if row.until_ms is not None:
                    self._locked_until_ms = max(row.until_ms, self._locked_until_ms or 0)
        self._listed.sort(key=lambda row: (row.kind != LeftoverKind.UNEXPLAINED, row.refused is None))
        del self._listed[MAX_ROWS:]

    @property
    def needs_attention(self) -> bool:
        """Whether a leftover is unexplained, or its delete was refused."""
        return bool(self._unexplained or self._refused)

    def result(self) -> SweepResult:
        """Return the result so far. Unexplained objects are listed first, then refused deletes."""
        refusal = f"the bucket refused {counted(self._refused, 'delete')}: {self._first_refusal}"
        failure = self.purge_error or (refusal if self._refused else self._skipped_purge)
        return SweepResult(
            outcome=CommandOutcome.FAILED if failure else CommandOutcome.DONE,
            detail=str(failure),
            rows=tuple(self._listed),
            found=self._found,
            gone=self._gone,
            bytes=self._gone_bytes,
            unexplained=self._unexplained,
            versions=self._versions,
            version_bytes=self._version_bytes,
            kept_version_bytes=self._kept_version_bytes,
            damage=self.damage[-MAX_ROWS:],
            not_checked=self._not_checked,
        )

    def refused_deletes(self, now_ms: int) -> RefusedDelete | None:
        if not self._refused:
            return None
        return RefusedDelete(
            where="the sweep",
            objects=f"{self._refused} leftovers",
            bytes=self._refused_bytes,
            why=self._first_refusal,
            until_ms=self._locked_until_ms,
            again_ms=now_ms + REFUSED_RETRY_MS,
        )
