"""Group commit for SQLite: concurrent writers share one transaction, and so one fsync."""

import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tierd.storage.fs.database import translate_errors

MAX_WRITERS = 64
"""A transaction is committed after this many writers even if more are waiting, which bounds the first one's delay."""


@dataclass(slots=True)
class _Transaction:
    durable: bool
    writers: int = 0
    ended: threading.Event = field(default_factory=threading.Event)
    error: BaseException | None = None
    """Why the changes of all its writers were rolled back."""


class SqliteGroupCommitter:
    """Runs atomic, durable writes on one connection. Thread-safe.

    A writer leaves the transaction open if another writer is waiting, and the last one commits. A writer without
    company therefore commits at once. Those that join a transaction run in a savepoint.
    """

    def __init__(
        self,
        db: sqlite3.Connection,
        path: Path,
        on_end: Callable[[], None] = lambda: None,
        before_commit: Callable[[], None] = lambda: None,
    ) -> None:
        """*on_end* is called after each commit or rollback, before its writers return. *before_commit* may write."""
        self._db = db
        self._before_commit = before_commit
        self._on_end = on_end
        self._path = path
        self._lock = threading.Lock()
        """Guards the connection and `_open`."""
        self._syncs: bool | None = None
        self._open: _Transaction | None = None
        self._waiting: set[int] = set()
        """The ids of the threads that wait for the lock."""

    @contextmanager
    def write(self, *, durable: bool = True, is_bulk: bool = False) -> Iterator[sqlite3.Connection]:
        """Run the block atomically, and return once its changes are committed.

        Unless they are *durable*, a power failure before the next durable write may undo them. A write that
        *is_bulk* gets a transaction of its own, because a savepoint makes each of its statements slower.
        An exception in the block undoes only its own changes. Raises the errors of `translate_errors`.
        """
        with (
            self._turn(durable, is_bulk) as transaction,
            translate_errors(self._path),
            self._undo_on_error(transaction),
        ):
            yield self._db
        transaction.ended.wait()
        if transaction.error is not None:
            raise transaction.error

    def close(self) -> None:
        """Commit the writes that have run, and close the connection."""
        with self._lock:
            self._end()
            self._db.close()

    @contextmanager
    def _turn(self, durable: bool, is_bulk: bool) -> Iterator[_Transaction]:
        """Hold the lock and join the open transaction. Afterwards commit it, unless a waiting writer will."""
        self._acquire()
        try:
            if is_bulk or (durable and self._open is not None and not self._open.durable):
                self._end()
            if self._open is None:
                self._open = self._begin(durable)
            self._open.writers += 1
            yield self._open
        except BaseException as error:
            if self._open is not None and not self._db.in_transaction:  # SQLite rolls everything back on a full disk
                self._open.error = error
            self._end()
            raise
        else:
            if is_bulk or not self._waiting or self._open.writers >= MAX_WRITERS:
                self._end()
        finally:
            self._lock.release()

    def _begin(self, durable: bool) -> _Transaction:
        with translate_errors(self._path):
            if durable is not self._syncs:
                self._db.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
                self._syncs = durable
            self._db.execute("BEGIN IMMEDIATE")
        return _Transaction(durable)

    def _acquire(self) -> None:
        thread_id = threading.get_ident()
        self._waiting.add(thread_id)
        try:
            self._lock.acquire()
        except BaseException:  # interrupted by a signal; an earlier writer may rely on this one to commit
            self._waiting.discard(thread_id)
            with self._lock:
                self._end()
            raise
        self._waiting.discard(thread_id)

    @contextmanager
    def _undo_on_error(self, transaction: _Transaction) -> Iterator[None]:
        is_first = transaction.writers == 1
        if not is_first:
            self._db.execute("SAVEPOINT writer")
        try:
            yield
        except BaseException:
            if is_first:
                self._db.rollback()
            elif self._db.in_transaction:
                self._undo_writer()
            raise
        if not is_first:
            self._db.execute("RELEASE writer")  # each open savepoint slows down all later statements

    def _undo_writer(self) -> None:
        try:
            self._db.execute("ROLLBACK TO writer")
        except sqlite3.Error:
            self._db.rollback()  # a partial write must never be committed

    def _end(self) -> None:
        """Commit the open transaction, if there is one, and wake its writers."""
        transaction, self._open = self._open, None
        if transaction is None:
            return
        try:
            if transaction.error is None:
                with translate_errors(self._path):
                    self._before_commit()
                    self._db.execute("COMMIT")
        except BaseException as error:  # noqa: BLE001 - each writer raises it
            transaction.error = error
            self._db.rollback()
        finally:
            self._on_end()
            transaction.ended.set()
