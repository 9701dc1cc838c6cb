"""SQLite error handling: a corrupt file is renamed, but a full disk or a lock leaves the file in place."""

import shutil
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from kit.fault_injection import mounts
from tierd.base.errors import DiskFull, StartRefused
from tierd.broker.partitions.registry import Registry
from tierd.config.state_files import BALLAST
from tierd.config.topic_settings import MIB
from tierd.daemon.tierer.process import open_catalog
from tierd.reader.catalog.catalog import Catalog
from tierd.storage.fs import ballast, database
from tierd.storage.fs.database import DatabaseDamaged, open_database, open_read_only, quarantine_database, transaction

STEPS = ("CREATE TABLE t (a INTEGER, b BLOB)",)
NAME = "db.sqlite"


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    with mounts.small_disk(tmp_path / "disk", 8 * MIB) as path:
        yield path


def rows(db: sqlite3.Connection) -> list[int]:
    return [a for (a,) in db.execute("SELECT a FROM t ORDER BY a")]


def write(db: sqlite3.Connection, path: Path, value: int, size_bytes: int = 0) -> None:
    with transaction(db, path):
        db.execute("INSERT INTO t VALUES (?, zeroblob(?))", (value, size_bytes))


def test_full_disk_raises_disk_full_and_releases_the_ballast(disk: Path) -> None:
    path = disk / NAME
    db = open_database(path, STEPS, "test")
    write(db, path, 1)
    ballast.update_ballast(disk)
    held = (disk / BALLAST).stat()
    assert held.st_size == ballast.ballast_bytes(disk) == held.st_blocks * 512
    filler = mounts.fill(disk)
    with pytest.raises(DiskFull, match="free space on this file system"):
        write(db, path, 2, 64 << 10)
    assert not (disk / BALLAST).exists()
    write(db, path, 3, 64 << 10)
    assert rows(db) == [1, 3]
    mounts.fill(disk)
    with pytest.raises(DiskFull):
        write(db, path, 4, 64 << 10)
    ballast.update_ballast(disk)
    assert not (disk / BALLAST).exists()
    filler.unlink()
    ballast.update_ballast(disk)
    assert (disk / BALLAST).stat().st_size == held.st_size
    write(db, path, 5, 64 << 10)
    db.close()
    again = open_database(path, STEPS, "test")
    assert rows(again) == [1, 3, 5]
    again.close()


def test_full_disk_with_small_blocks_releases_the_ballast_or_raises_disk_full(tmp_path: Path) -> None:
    """Without the check, SQLite dies of SIGBUS when it maps the shared memory file that a killed process left."""
    with mounts.ext4(tmp_path / "disk", 8 * MIB, "-b", "1024") as disk:
        path, db = disk.path / NAME, open_database(tmp_path / NAME, STEPS, "test")
        write(db, tmp_path / NAME, 1)
        for file in tmp_path.glob(f"{NAME}*"):
            shutil.copy(file, disk.path)
        db.close()
        path.with_name(f"{NAME}-shm").write_bytes(bytes(16 << 10))  # too small for the 32 KiB that SQLite maps
        filler = mounts.fill(disk.path)
        with pytest.raises(DiskFull, match=r"cannot write .*; free space on this file system"):
            open_database(path, STEPS, "test")
        with pytest.raises(DiskFull), open_read_only(path):
            pass
        filler.rename(disk.path / BALLAST)
        db = open_database(path, STEPS, "test")
        assert rows(db) == [1]
        db.close()


def test_ballast_is_released_before_the_disk_is_full(disk: Path) -> None:
    ballast.update_ballast(disk)
    with (disk / "filler").open("wb") as file:
        file.write(bytes(7 * MIB + 256 * 1024))
    ballast.update_ballast(disk)
    assert not (disk / BALLAST).exists()


@pytest.mark.parametrize("kind", [Registry, Catalog])
def test_full_disk_is_not_treated_as_corruption(disk: Path, kind: type[Registry | Catalog]) -> None:
    path = disk / NAME
    opened = kind.open(path)
    opened.put("a", "b")
    opened.close()
    filler = mounts.fill(disk)
    with pytest.raises(DiskFull):
        kind.open(path)
    if kind is Catalog:
        with pytest.raises(DiskFull):
            open_catalog(path)
    filler.unlink()
    assert not list(disk.glob("*.broken-*"))
    opened = kind.open(path)
    assert opened.get("a") == "b"
    opened.close()


def test_locked_database_is_not_treated_as_corrupt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database, "BUSY_TIMEOUT_S", 0.01)
    path = tmp_path / NAME
    catalog = Catalog.open(path)
    catalog.put("a", "b")
    catalog.close()
    other = sqlite3.connect(path, isolation_level=None)
    other.execute("PRAGMA locking_mode = EXCLUSIVE")
    other.execute("BEGIN EXCLUSIVE")
    other.execute("INSERT INTO meta VALUES ('c', 'd')")
    for opening in (open_catalog, Registry.open):
        with pytest.raises(StartRefused, match="is locked by another process"):
            opening(path)
    other.execute("COMMIT")
    other.close()
    assert not list(tmp_path.glob("*.broken-*"))
    catalog = open_catalog(path)
    assert (catalog.get("a"), catalog.get("c")) == ("b", "d")
    catalog.close()


def test_unopenable_database_is_not_treated_as_corrupt(tmp_path: Path) -> None:
    path = tmp_path / NAME
    path.mkdir()
    with pytest.raises(StartRefused, match="this user"):
        open_catalog(path)
    assert path.is_dir()


@pytest.mark.parametrize("raw", [b"not a database" * 100, None], ids=["no database", "a torn page"])
def test_corrupt_database_is_renamed_with_its_wal_files(tmp_path: Path, raw: bytes | None) -> None:
    path = tmp_path / NAME
    Catalog.open(path).close()
    whole = path.read_bytes()
    broken = raw or whole[:100] + b"\xff" * (len(whole) - 100)
    path.write_bytes(broken)
    for suffix in ("-wal", "-shm"):
        path.with_name(NAME + suffix).write_bytes(b"")
    with pytest.raises(DatabaseDamaged, match="cannot be read"):
        Catalog.open(path)
    for suffix in ("-wal", "-shm"):
        path.with_name(NAME + suffix).write_bytes(b"kept")
    kept = quarantine_database(path)
    assert kept.read_bytes() == broken
    assert {kept.with_name(kept.name + suffix).read_bytes() for suffix in ("-wal", "-shm")} == {b"kept"}
    assert {one.name for one in tmp_path.iterdir()} == {kept.name, f"{kept.name}-wal", f"{kept.name}-shm"}


def test_corrupt_catalog_is_recreated(tmp_path: Path) -> None:
    path = tmp_path / NAME
    path.write_bytes(b"not a database" * 100)
    catalog = open_catalog(path)
    assert catalog.get("a") is None
    catalog.close()
    assert len(list(tmp_path.glob("*.broken-*"))) == 1
