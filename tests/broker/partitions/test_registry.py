"""The registry persists its contents, and rejects files that it cannot read."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tierd.base.errors import StartRefused
from tierd.base.ids import Uuid
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.config.topic_changes import RevisedConfig

ID = Uuid(b"0123456789abcdef")
ROW = TopicRow(id=ID, name="orders", partitions=3, created_ms=17, config={"retention.ms": "1"})


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "registry.sqlite"


def reopened(path: Path, registry: Registry) -> Registry:
    registry.close()
    return Registry.open(path)


def test_topics_persist_across_reopening(path: Path) -> None:
    registry = Registry.open(path)
    registry.add(ROW)
    registry = reopened(path, registry)
    assert registry.topics() == [ROW]
    registry.set_config(ID, RevisedConfig({"segment.bytes": "2"}, {}))
    registry.set_partitions(ID, 4)
    registry = reopened(path, registry)
    (row,) = registry.topics()
    assert (row.partitions, row.config) == (4, {"segment.bytes": "2"})
    registry.close()


def test_deleted_name_is_free_and_the_id_stays_until_forgotten(path: Path) -> None:
    registry = Registry.open(path)
    registry.add(ROW)
    registry.forget(ID)
    assert registry.topics() == [ROW], "a live topic is not forgotten"
    registry.mark_deleted(ID, 99)
    registry.mark_deleted(ID, 100)
    registry.add(TopicRow(id=Uuid(b"fedcba9876543210"), name="orders", partitions=1, created_ms=100))
    registry = reopened(path, registry)
    assert [row.deleted_ms for row in registry.deleted()] == [99]
    assert [row.created_ms for row in registry.topics()] == [100]
    registry.forget(ID)
    assert registry.deleted() == []
    registry.close()


def test_duplicate_name_is_rejected_and_rolled_back(path: Path) -> None:
    registry = Registry.open(path)
    registry.add(ROW)
    with pytest.raises(sqlite3.IntegrityError):
        registry.add(TopicRow(id=Uuid(b"fedcba9876543210"), name="orders", partitions=1, created_ms=1))
    registry.put("after", "works")
    assert registry.get("after") == "works"
    assert registry.topics() == [ROW]
    registry.close()


def test_meta_values_persist(path: Path) -> None:
    registry = Registry.open(path)
    assert registry.get("remote.url") is None
    registry.put("remote.url", "file:/a")
    registry.put("remote.url", "file:/b")
    registry = reopened(path, registry)
    assert registry.get("remote.url") == "file:/b"
    registry.close()


def test_newer_schema_is_rejected(path: Path) -> None:
    Registry.open(path).close()
    db = sqlite3.connect(path)
    db.execute("PRAGMA user_version = 99")
    db.close()
    with pytest.raises(StartRefused, match="newer tierd"):
        Registry.open(path)


def test_corrupt_file_is_rejected(path: Path) -> None:
    path.write_bytes(b"not a database" * 100)
    with pytest.raises(StartRefused, match="cannot be read"):
        Registry.open(path)


def test_files_are_not_readable_by_other_users(path: Path) -> None:
    def modes() -> set[int]:
        return {file.stat().st_mode & 0o777 for file in path.parent.glob("registry.sqlite*")}

    opened = Registry.open(path)
    opened.put("a", "b")
    assert modes() == {0o600}
    opened.close()
    path.chmod(0o644)  # As created by earlier releases.
    opened = Registry.open(path)
    opened.put("a", "c")
    assert modes() == {0o640}, "group access may be intentional"
    opened.close()


def test_threads_may_run_the_same_query_at_once(path: Path) -> None:
    registry = Registry.open(path)
    for key in "ab":
        registry.put(key, key)
    with ThreadPoolExecutor(4) as threads:
        results = list(threads.map(lambda key: {registry.get(key) for _ in range(300)}, "abab"))
    registry.close()
    assert results == [{"a"}, {"b"}] * 2
