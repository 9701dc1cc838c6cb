"""What the tierer keeps in files of its own: the bucket's usage by month, and the state of `tierd pause`."""

import asyncio
import json
import logging
import threading
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path

from tierd.base.clock import Clock, format_utc
from tierd.base.errors import DiskFull, TierdError
from tierd.base.files import Disk, path_exists, write_atomically
from tierd.base.text import printable
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import parse_location
from tierd.remote.wrappers.metering import RequestUsage, UsageMeter, UsageTotals, create_topic_resolver
from tierd.storage.fs import ballast
from tierd.storage.fs.database import DatabaseDamaged, open_database, quarantine_database, transaction

log = logging.getLogger(__name__)

# --- Records bucket requests and transferred bytes by month in `usage.sqlite`. Only cost reports use this file.
# The store's meter is flushed to the file every minute, before each query, and at shutdown.
_FLUSH_INTERVAL_S = 60.0
_SCHEMA = """
CREATE TABLE usage (
    month TEXT NOT NULL, topic TEXT NOT NULL, operation TEXT NOT NULL,
    requests INTEGER NOT NULL, sent_bytes INTEGER NOT NULL, received_bytes INTEGER NOT NULL,
    PRIMARY KEY (month, topic, operation)
) WITHOUT ROWID
"""
_ADD = """
INSERT INTO usage VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET
requests = requests + excluded.requests, sent_bytes = sent_bytes + excluded.sent_bytes,
received_bytes = received_bytes + excluded.received_bytes
"""


@dataclass(frozen=True, slots=True)
class UsageRow:
    month: str
    """For example `2026-12`, by the local clock in UTC."""
    topic: str
    """Empty for requests that belong to no topic."""
    operation: str
    requests: int
    sent_bytes: int
    received_bytes: int


@dataclass(frozen=True, slots=True)
class StoredRow:
    topic: str
    segments: int
    bytes: int
    """The size of the topic's segment objects that are not deleted yet. Metadata objects are negligible."""


def sum_by_operation(rows: Iterable[UsageRow]) -> tuple[UsageRow, ...]:
    """Add up the rows of all topics."""
    groups: dict[tuple[str, str], list[tuple[int, int, int]]] = {}
    for row in rows:
        groups.setdefault((row.month, row.operation), []).append((row.requests, row.sent_bytes, row.received_bytes))
    return tuple(
        UsageRow(month, "", operation, *map(sum, zip(*counts, strict=True)))
        for (month, operation), counts in groups.items()
    )


def month_of(now_ms: int) -> str:
    return datetime.fromtimestamp(now_ms / 1000, UTC).strftime("%Y-%m")


class UsageDatabase:
    """The SQLite database of request and byte counts by month, topic and operation. Thread-safe."""

    def __init__(self, path: Path) -> None:
        """Open or create the database. Raises DatabaseDamaged, DiskFull, OSError, StartRefused."""
        self._db = open_database(path, (_SCHEMA,), "usage")
        self._path = path
        self._lock = threading.Lock()

    def add(self, month: str, used: UsageTotals) -> None:
        """Add the counts in one transaction. Raises DiskFull, OSError."""
        rows = [
            (month, topic, operation, counts.requests, counts.sent_bytes, counts.received_bytes)
            for (topic, operation), counts in used.items()
        ]
        with self._lock, transaction(self._db, self._path) as db:
            db.executemany(_ADD, rows)

    def rows(self, month: str) -> list[UsageRow]:
        query = "SELECT month, topic, operation, requests, sent_bytes, received_bytes FROM usage WHERE month = ?"
        with self._lock:
            return [UsageRow(*row) for row in self._db.execute(query, (month,)).fetchall()]

    def close(self) -> None:
        with self._lock:
            self._db.close()


class UsageTracker:
    """Owns this process's request meter and flushes it to the database. Event loop thread only."""

    def __init__(self, path: Path, clock: Clock, url: str) -> None:
        """Start flushing periodically. A failed write is retried and affects nothing else."""
        self._path = path
        self._clock = clock
        self.meter = UsageMeter(create_topic_resolver(Keys(parse_location(url).prefix)))
        self._database: UsageDatabase | None = None
        self._flushed: UsageTotals = {}
        self._flush_lock = asyncio.Lock()
        self._task = asyncio.ensure_future(self._run())

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(_FLUSH_INTERVAL_S)
            await self.flush()

    async def flush(self) -> None:
        """Write the counts since the last successful flush."""
        async with self._flush_lock:
            totals = self.meter.totals
            new = {entry: _subtract(used, self._flushed.get(entry, RequestUsage())) for entry, used in totals.items()}
            new = {entry: used for entry, used in new.items() if used != RequestUsage()}
            try:
                await asyncio.to_thread(self._write, new)
            except (TierdError, OSError) as error:
                log.warning("cannot save bucket usage statistics; will retry: %s", error)
            else:
                self._flushed = totals

    def _write(self, new: UsageTotals) -> None:
        if ballast.is_low_on_space(self._path.parent):
            raise DiskFull("the remaining disk space is reserved for essential writes")
        if self._database is None:
            self._database = _open(self._path)
        if new:
            self._database.add(month_of(self._clock.now_ms()), new)

    async def rows(self, month: str | None) -> tuple[UsageRow, ...]:
        """Return the usage of *month*, by default the current one."""
        await self.flush()
        current_month = month_of(self._clock.now_ms())
        if self._database is None:
            return tuple(self.since_start()) if month in (None, current_month) else ()
        return tuple(self._database.rows(month or current_month))

    def since_start(self) -> Iterable[UsageRow]:
        month = month_of(self._clock.now_ms())
        for (topic, operation), used in self.meter.totals.items():
            yield UsageRow(month, topic, operation, used.requests, used.sent_bytes, used.received_bytes)

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        await self.flush()
        if self._database is not None:
            self._database.close()


def _open(path: Path) -> UsageDatabase:
    """Open the database. A corrupt one is renamed and replaced with an empty one."""
    try:
        return UsageDatabase(path)
    except DatabaseDamaged as error:
        kept = quarantine_database(path)
        log.error("the usage database is corrupt; starting a new one", extra={"why": error, "kept": kept})
        return UsageDatabase(path)


def _subtract(now: RequestUsage, before: RequestUsage) -> RequestUsage:
    return RequestUsage(
        now.requests - before.requests, now.sent_bytes - before.sent_bytes, now.received_bytes - before.received_bytes
    )


# --- The state of `tierd pause`, which stops only uploads. Its own file survives restarts and database rebuilds.
@dataclass(frozen=True, slots=True, kw_only=True)
class Pause:
    since_ms: int
    why: str
    """The operator's reason, which may be empty."""

    def __str__(self) -> str:
        reason = f": {printable(self.why)}" if self.why else ""
        return f"uploads are paused by `tierd pause` since {format_utc(self.since_ms)}{reason}"

    def row(self) -> dict[str, object]:
        """Return the `pause` of `tierd status --json`."""
        return {**asdict(self), "detail": str(self)}


@dataclass(frozen=True, slots=True, kw_only=True)
class PauseResult:
    """The state before and after `tierd pause` or `tierd resume`. None means not paused."""

    before: Pause | None
    after: Pause | None
    segments: int
    """The number of closed segments that are not uploaded yet. `bytes` is their size."""
    bytes: int
    in_progress: int
    """The number of uploads that were in progress. A pause cancels them, and they restart from the beginning."""


def read_pause(path: Path) -> Pause | None:
    """Return the saved pause. A corrupt file counts as a pause, because no resume has removed it. Raises OSError."""
    try:
        raw = path.read_bytes()
    except FileNotFoundError:
        return None
    try:
        found = json.loads(raw)
        return Pause(since_ms=int(found["since_ms"]), why=str(found["why"]))
    except (ValueError, KeyError, TypeError) as error:
        log.error("corrupt pause file; uploads stay paused until `tierd resume`: %s", error, extra={"path": str(path)})
        return Pause(since_ms=0, why=f"{path} cannot be read")


def save_pause(path: Path, pause: Pause | None, disk: Disk) -> None:
    """Durably write or remove the pause file. Raises DiskFull, OSError."""
    if pause is not None:
        write_atomically(disk, path, json.dumps(asdict(pause)).encode())
    elif path_exists(path):
        disk.unlink(path)
        disk.fsync_dir(path.parent)
