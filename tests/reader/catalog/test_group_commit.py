"""Concurrent catalog writes share one commit, fail independently, and do not delay reads."""

import sqlite3
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from tierd.base.errors import DiskFull
from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.group_commit import SqliteGroupCommitter
from tierd.storage.fs.database import open_database

Write = Callable[[sqlite3.Connection], object]


class Database:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.db = open_database(path, ("CREATE TABLE t (value)",), "test")
        self.statements: list[str] = []
        self.db.set_trace_callback(self.statements.append)
        self.committer = SqliteGroupCommitter(self.db, path)

    def values(self) -> list[object]:
        with closing(sqlite3.connect(self.path)) as db:
            return [value for (value,) in db.execute("SELECT value FROM t ORDER BY value")]

    def write(self, work: Write, *, durable: bool = True) -> list[object]:
        """Return what another connection sees once the write has returned."""
        with self.committer.write(durable=durable) as db:
            work(db)
        return self.values()

    def write_together(
        self, first: Write, *others: Write, durable: bool = True, others_durable: bool = True
    ) -> list[Future[list[object]]]:
        """Run *first*, and let it finish only when all *others* are waiting for it."""
        futures = []
        with ThreadPoolExecutor(1 + len(others)) as threads:

            def lead(db: sqlite3.Connection) -> None:
                futures.extend(threads.submit(self.write, work, durable=others_durable) for work in others)
                while len(self.committer._waiting) < len(others):
                    time.sleep(0.001)
                first(db)

            leader = threads.submit(self.write, lead, durable=durable)
            leader.exception(timeout=30)
        return [leader, *futures]


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    created = Database(tmp_path / "db")
    yield created
    created.committer.close()


def insert(value: object) -> Write:
    return lambda db: db.execute("INSERT INTO t VALUES (?)", (value,))


@pytest.mark.parametrize("durable", [True, False])
def test_concurrent_writers_share_one_commit_and_return_after_it(database: Database, durable: bool) -> None:
    futures = database.write_together(*map(insert, range(10)), durable=durable, others_durable=durable)
    assert [future.result() for future in futures] == [list(range(10))] * 10
    assert database.statements.count("COMMIT") == 1


def fail(db: sqlite3.Connection) -> None:
    insert(2)(db)
    raise ValueError("no")


def test_first_writer_is_undone_without_a_savepoint(database: Database) -> None:
    failed, other = database.write_together(fail, insert(3))
    assert isinstance(failed.exception(), ValueError)
    assert other.result() == [3]
    assert "SAVEPOINT writer" not in database.statements


def test_failing_writer_undoes_only_its_own_changes(database: Database) -> None:
    first, failed, last = database.write_together(insert(1), fail, insert(3))
    assert isinstance(failed.exception(), ValueError)
    assert (first.exception(), last.exception(), database.values()) == (None, None, [1, 3])


def test_full_disk_fails_every_writer_whose_changes_are_lost(database: Database) -> None:
    database.db.execute("PRAGMA max_page_count = 5")
    first, large = database.write_together(insert(1), insert(bytes(100_000)))
    assert isinstance(large.exception(), DiskFull)
    assert isinstance(first.exception(), DiskFull)
    assert database.write(insert(2)) == [2]


def test_durable_write_never_joins_a_transaction_without_fsync(database: Database) -> None:
    modes = []
    database.write_together(insert(1), lambda db: modes.extend(db.execute("PRAGMA synchronous")), durable=False)
    assert modes == [(2,)]  # FULL


def test_reads_and_unneeded_updates_do_not_wait_for_a_write(tmp_path: Path) -> None:
    part = PartitionId(Uuid(b"t" * 16), 0)
    with closing(Catalog.open(tmp_path / "catalog")) as catalog, ThreadPoolExecutor(1) as thread:
        catalog.ensure_partition(part, "t")
        catalog.set_log_start(part, 5)
        with catalog._commit() as db:
            db.execute("INSERT INTO meta VALUES ('key', 'value')")
            seen = thread.submit(
                lambda: (catalog.get("key"), catalog.set_log_start(part, 5), catalog.release(part, 5, 0))
            )
            assert seen.result(timeout=30) == (None, False, 0)
        assert catalog.get("key") == "value"
