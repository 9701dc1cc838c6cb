"""Without a daemon, `tierd retention` and `tierd config check` load the older segments that they need."""

import json
import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest

from kit.builders.kafka_log_dirs import write_partition
from kit.harnesses.cli import tierd
from tierd.broker.partitions.registry import Registry
from tierd.config.state_files import CATALOG, REGISTRY
from tierd.daemon.offline import retention
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.partition_scanner import ScanDepth
from tierd.remote.format.heads import HEAD
from tierd.remote.object_keys import OFFSET_DIGITS
from tierd.remote.stores.file.store import FileStore

SEGMENTS = 40


@pytest.fixture
def location(capsys, tmp_path, monkeypatch):
    """The options of an installation in which only the last segment is local."""
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_PAGE_ENTRIES", 10)
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_HEAD_ENTRIES", 5)
    write_partition(tmp_path / "data", "t-0", (*range(0, 2 * SEGMENTS + 1, 2), 2 * SEGMENTS))
    remote = f"file:{tmp_path / 'bucket'}"
    assert tierd(capsys, "import", "--from", tmp_path / "data", "--state", tmp_path / "i", "--remote", remote).code == 0
    for path in (tmp_path / "data" / "t-0").glob("0*"):
        if int(path.name[:OFFSET_DIGITS]) < 2 * SEGMENTS:
            path.unlink()
    (tmp_path / "s").mkdir()
    (tmp_path / "i" / CATALOG).copy_into(tmp_path / "s")
    Registry.open(tmp_path / "s" / REGISTRY).close()
    (config := tmp_path / "tierd.toml").write_text(f'remote.url = "{remote}"\n')
    return "-c", config, "--data", tmp_path / "data", "--state", tmp_path / "s"


def unload(tmp_path):
    """Remove the rows of the head's pages from the catalog, and return the files of those pages."""
    (file,) = (tmp_path / "bucket" / "tierd").rglob("0.json")
    pages = HEAD.parse(file.read_bytes(), "head").pages
    with closing(sqlite3.connect(tmp_path / "s" / CATALOG)) as db, db:
        db.execute("DELETE FROM segments WHERE base < ?", (pages[-1].stop,))
    with closing(Catalog.open(tmp_path / "s" / CATALOG)) as catalog:
        catalog.pages.set_unloaded(catalog.partitions()[0].part, pages)
    return [next((tmp_path / "bucket" / "tierd").rglob(f"*{page.page_id}*")) for page in pages]


def limit_to(tmp_path, segments):
    with closing(sqlite3.connect(tmp_path / "i" / CATALOG)) as db:
        (segment_bytes,) = db.execute("SELECT max(size_bytes) FROM segments").fetchone()
    return f"--set=topics.t.retention.bytes={segments * segment_bytes}B"


def preview(capsys, location, limit):
    """Return what both commands expect to expire."""
    (partition,) = json.loads(tierd(capsys, "retention", *location, limit, "--json").out)["partitions"]
    (change,) = json.loads(tierd(capsys, "config", "check", *location, limit, "--json").out)["retention"]["changes"]
    return partition["log_start_then"], [row["start"] for row in partition["rows"]], change["offsets"]


def test_commands_read_only_the_pages_that_they_need_and_keep_the_catalog(capsys, tmp_path, location):
    limit = limit_to(tmp_path, SEGMENTS - 15)
    expected = preview(capsys, location, limit)
    assert expected == (30, list(range(0, 30, 2)), 30)
    pages = unload(tmp_path)
    pages[2].unlink()
    assert preview(capsys, location, limit) == expected
    with closing(Catalog.open(tmp_path / "s" / CATALOG)) as catalog:
        assert len(catalog.pages.snapshot(catalog.partitions()[0].part).pages) == len(pages)


def test_offsets_that_the_bucket_lacks_are_not_taken_for_absent(capsys, tmp_path, location):
    unload(tmp_path)
    for path in (tmp_path / "bucket" / "tierd").rglob("0.json"):
        path.unlink()
    limit = "--set=topics.t.retention.bytes=1B"
    result = tierd(capsys, "retention", *location, limit)
    assert (result.code, result.out) == (1, "")
    assert "t-0: the partition head lacks offsets 0 to 19" in result.err
    assert "lacks offsets 0 to 19" in tierd(capsys, "config", "check", *location, limit).err


@pytest.mark.parametrize(("log_start", "lost"), [(0, None), (6, None), (0, 3)], ids=["intact", "expired", "damaged"])
def test_preview_of_a_bucket_lists_only_the_pages_that_expire(capsys, tmp_path, monkeypatch, location, log_start, lost):
    def run():
        result = tierd(capsys, "retention", f"--remote=file:{tmp_path / 'bucket'}", limit_to(tmp_path, 35), "--json")
        (partition,) = json.loads(result.out)["partitions"]
        return partition | {"rows": [row | {"at_ms": row["at_ms"] is None} for row in partition["rows"]]}

    (file,) = (tmp_path / "bucket" / "tierd").rglob("0.json")
    head = replace(HEAD.parse(file.read_bytes(), "head"), log_start=log_start)
    file.write_bytes(HEAD.encode(head))
    if lost is not None:
        sorted(tmp_path.glob("bucket/t-*/0/*.log"))[lost].unlink()
    expected, listed, list_objects = run(), set(), FileStore.list

    def record_listed(store, *arguments, **options):
        for info in list_objects(store, *arguments, **options):
            listed.update([info.key] if info.key.endswith(".log") else [])
            yield info

    monkeypatch.setattr(FileStore, "list", record_listed)
    monkeypatch.setattr(retention, "FOR_SERVING", ScanDepth(partition_entries=5, is_serving=True))
    assert run() == expected
    assert lost is not None or 0 < len(listed) < SEGMENTS / 2
