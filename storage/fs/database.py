"""Opens and migrates tierd's SQLite databases, and translates SQLite errors."""

import errno
import mmap
import os
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from tierd.base.errors import DiskFull, StartRefused, TierdError
from tierd.base.files import path_exists
from tierd.config.input_files import advise_on_denied_access, stat_nearest
from tierd.storage.fs import ballast
from tierd.storage.fs.posix_disk import PRIVATE_FILE

_CORRUPT_CODES = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB})
_LOCKED_CODES = frozenset({sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED})
_ACCESS_CODES = frozenset({sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM, sqlite3.SQLITE_AUTH})
_DISK_CODES = frozenset({sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN})
"""SQLite also reports these on a full disk, when it cannot create or extend the WAL or shared memory file."""
_WAL_SUFFIXES = ("-wal", "-shm")
BUSY_TIMEOUT_S = 5.0

type Migration = str | Callable[[sqlite3.Connection], str]
"""SQL statements, or a function that chooses them for the database as it is before any migration."""


class DatabaseDamaged(TierdError):
    """The file is corrupt or is not a tierd database. Retrying does not help."""


def open_database(path: Path, steps: Sequence[Migration], what: str) -> sqlite3.Connection:
    """Open or create *path* in WAL mode with durable commits. Any thread may use it under the caller's lock.

    Each of *steps* migrates the schema by one version. Raises DatabaseDamaged, DiskFull, OSError, and StartRefused if
    the schema is newer, another process has locked the file, or access is denied. On a full disk, it first releases
    the ballast next to *path*.
    """
    if path.name != ":memory:" and ballast.is_full(path.parent):
        ballast.release(path.parent)
        _require_mappable(path)
    if path.name != ":memory:":
        with suppress(OSError):  # it exists, or SQLite reports the problem more clearly
            os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, PRIVATE_FILE))  # its journals get this mode
    with translate_errors(path, opening=True):
        db = sqlite3.connect(path, timeout=BUSY_TIMEOUT_S, isolation_level=None, check_same_thread=False)
        try:
            _migrate(db, path, steps, what)
        except BaseException:
            db.close()
            raise
        return db


@contextmanager
def open_read_only(path: Path) -> Iterator[sqlite3.Connection]:
    """Open an existing database for a few short queries, without migrating it or creating a file.

    Raises DatabaseDamaged, DiskFull, OSError, and StartRefused if access is denied.
    """
    # A read-only connection would create missing WAL files and leave them behind. Without them, there is no writer.
    mode = "mode=ro" if path_exists(path.with_name(f"{path.name}-wal")) else "immutable=1"
    if mode == "mode=ro":
        _require_mappable(path)
    try:
        with closing(sqlite3.connect(f"{path.absolute().as_uri()}?{mode}", timeout=BUSY_TIMEOUT_S, uri=True)) as db:
            yield db
    except sqlite3.Error as error:
        raise _translate(path, error, opening=True) or error from error


def require_unlocked(path: Path) -> None:
    """Raise StartRefused if another process keeps a write lock on the database. Its user reports any other fault.

    Opening does not show such a lock, so a startup would fail only at its first write, after other changes.
    """
    if not path_exists(path.with_name(f"{path.name}-wal")) or ballast.is_full(path.parent):
        return  # no process has it open, or see `_require_mappable`
    try:
        with closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=rw", timeout=BUSY_TIMEOUT_S, uri=True)) as db:
            db.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE)
            db.execute("BEGIN IMMEDIATE")
    except sqlite3.Error as error:
        if isinstance(refusal := _translate(path, error, opening=True), StartRefused) and refusal.may_pass:
            raise refusal from error


def _require_mappable(path: Path) -> None:
    """Raise DiskFull where SQLite would die of SIGBUS: it allocates only one block per page of its mapped file."""
    if os.statvfs(path.parent).f_frsize < mmap.PAGESIZE and ballast.is_full(path.parent):
        raise _disk_full(path, os.strerror(errno.ENOSPC))


def _disk_full(path: Path, cause: object) -> DiskFull:
    return DiskFull(f"cannot write {path} ({cause}); free space on this file system")


def read_schema_version(db: sqlite3.Connection, path: Path, steps: Sequence[Migration], what: str) -> int:
    """Return 0 for a new database. Raises StartRefused if the version is newer than *steps*, and sqlite3.Error."""
    (version,) = db.execute("PRAGMA user_version").fetchone()
    if version > len(steps):
        raise StartRefused(
            f"{path}: {what} was written by a newer tierd (schema version {version}; this one supports "
            f"{len(steps)}); upgrade tierd"
        )
    return int(version)


def _migrate(db: sqlite3.Connection, path: Path, steps: Sequence[Migration], what: str) -> None:
    db.execute("PRAGMA journal_mode = WAL")
    db.execute("PRAGMA synchronous = FULL")
    if (version := read_schema_version(db, path, steps, what)) < len(steps):
        script = ";".join(step if isinstance(step, str) else step(db) for step in steps[version:])
        db.executescript(f"BEGIN IMMEDIATE; {script}; PRAGMA user_version = {len(steps)}; COMMIT")


@contextmanager
def transaction(db: sqlite3.Connection, path: Path) -> Iterator[sqlite3.Connection]:
    """Run a durable transaction. Raises the errors of `translate_errors`, and sqlite3.IntegrityError."""
    with translate_errors(path):
        try:
            db.execute("BEGIN IMMEDIATE")
            yield db
            db.execute("COMMIT")
        except BaseException:
            if db.in_transaction:  # SQLite has already rolled back if the disk is full
                db.execute("ROLLBACK")
            raise


@contextmanager
def translate_errors(path: Path, *, opening: bool = False) -> Iterator[None]:
    """Translate SQLite errors to DatabaseDamaged, DiskFull, StartRefused or OSError, and pass on the others. A full
    disk also releases the ballast, so that a retry has space."""
    try:
        yield
    except sqlite3.Error as error:
        translated = _translate(path, error, opening)
        if translated is None:
            raise
        if isinstance(translated, DiskFull):
            ballast.release(path.parent)
        raise translated from error


def _translate(path: Path, error: sqlite3.Error, opening: bool) -> TierdError | OSError | None:
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_OK) & 0xFF  # the primary result code
    if code == sqlite3.SQLITE_FULL or (code in _DISK_CODES and ballast.is_full(path.parent)):
        return _disk_full(path, error)
    if code in _CORRUPT_CODES or (opening and code == sqlite3.SQLITE_ERROR):  # the tables belong to another program
        return DatabaseDamaged(f"{path} cannot be read ({error})")
    if code in _LOCKED_CODES:
        return StartRefused(f"{path} is locked by another process ({error}); stop that process first", may_pass=True)
    if code in _ACCESS_CODES:
        remedy = "check that this user can read and write it and its directory"
        if stat_nearest(path)[1].st_uid != os.geteuid():
            remedy = advise_on_denied_access(path)
        return StartRefused(f"cannot open {path}: {error}; {remedy}")
    if code == sqlite3.SQLITE_IOERR:
        return OSError(errno.EIO, f"{os.strerror(errno.EIO)} ({error})", str(path))
    return None


def quarantine_database(path: Path, mark: str = "broken") -> Path:
    """Rename a corrupt or obsolete database and its WAL files, adding *mark*. Return the new path. Raises OSError."""
    target = path.with_name(f"{path.name}.{mark}-{os.getpid()}")
    for suffix in _WAL_SUFFIXES:  # first, so that a new database never finds the old WAL
        if path_exists(old := path.with_name(path.name + suffix)):
            old.replace(target.with_name(target.name + suffix))
    path.replace(target)
    return target
