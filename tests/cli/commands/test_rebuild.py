"""`tierd rebuild` recreates the catalog and reports how the old one differed."""

import asyncio
import json
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.instrumented_store import instrument_store
from kit.harnesses.bucket import BucketFixture
from kit.harnesses.cli import CliResult, tierd
from kit.harnesses.own_tierer import SETTINGS, TiererHarness, run_identity
from tierd.base.clock import SystemClock
from tierd.base.ids import PartitionId
from tierd.broker.partitions.registry import Registry
from tierd.daemon import registry_state
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import LostSegments
from tierd.remote.format.claims import read_archive
from tierd.remote.format.heads import read_head
from tierd.remote.object_keys import ObjectKind

LOCKED = (
    "import fcntl, sys; f = open(sys.argv[1], 'w'); fcntl.lockf(f, fcntl.LOCK_EX); print('ok', flush=True); input()"
)


def harness_at(root: Path, remote_bucket: BucketFixture) -> TiererHarness:
    clock = FakeClock(SystemClock().now_ms())
    return TiererHarness(
        root, instrument_store(remote_bucket.bucket.store, clock), clock, keys=remote_bucket.bucket.keys
    )


@pytest.fixture
def state_dir(tmp_path: Path, remote_bucket: BucketFixture) -> Path:
    """The state directory of a stopped daemon that has uploaded one partition."""

    async def run() -> None:
        harness = harness_at(tmp_path, remote_bucket)
        harness.adopt("codec-none-0", replace(SETTINGS, retention_ms=None))
        await harness.open(run_identity())
        await harness.copy_only()
        await harness.tierer.publisher.tick()
        archive = read_archive(harness.store, harness.keys)
        await harness.close()
        registry = Registry.open(tmp_path / "state" / "registry.sqlite")
        registry_state.record_url(registry, remote_bucket.url)
        registry_state.record_archive_id(registry, archive.archive_id if archive else None)
        registry.close()

    asyncio.run(run())
    remote_bucket.config(tmp_path / "tierd.toml")
    return tmp_path / "state"


def rebuild(capsys: pytest.CaptureFixture[str], state_dir: Path, *arguments: str) -> CliResult:
    return tierd(capsys, "rebuild", "--state", state_dir, "-c", state_dir.with_name("tierd.toml"), *arguments)


def rebuilt(capsys: pytest.CaptureFixture[str], state_dir: Path, *arguments: str) -> dict[str, Any]:
    result = rebuild(capsys, state_dir, "--json", *arguments)
    assert result.code == 0, result
    document: dict[str, Any] = json.loads(result.out)
    return document


def rows(state_dir: Path, query: str = "SELECT * FROM segments ORDER BY base") -> list[Any]:
    with sqlite3.connect(state_dir / "catalog.sqlite") as db:
        found = db.execute(query).fetchall()
    db.close()
    return found


def part(state_dir: Path) -> PartitionId:
    catalog = Catalog.open(state_dir / "catalog.sqlite")
    try:
        return catalog.partitions()[0].part
    finally:
        catalog.close()


def old_catalogs(state_dir: Path) -> Iterator[Path]:
    return state_dir.glob("catalog.sqlite.before-*")


def test_correct_catalog_has_no_differences_and_dry_run_changes_nothing(
    capsys: pytest.CaptureFixture[str], state_dir: Path
) -> None:
    before = rows(state_dir)
    found = rebuilt(capsys, state_dir, "--dry-run")
    assert (found["different"], found["old"], found["partitions"], found["segments"]) == (0, "used", 1, len(before))
    assert (found["kept"], list(old_catalogs(state_dir)), rows(state_dir)) == (None, [], before)
    result = rebuild(capsys, state_dir)
    assert result.code == 0
    assert "; the old catalog matched the bucket" in result.out
    assert len(list(old_catalogs(state_dir))) == 1
    assert [row[:7] for row in rows(state_dir)] == [row[:7] for row in before]
    assert {path.name for path in state_dir.iterdir()} >= {"catalog.sqlite", "registry.sqlite"}
    assert not list(state_dir.glob("rebuild-*"))


def test_differences_are_listed_and_corrected(capsys: pytest.CaptureFixture[str], state_dir: Path) -> None:
    original = rows(state_dir, "SELECT base, next_base, segment_id FROM segments ORDER BY base")
    with sqlite3.connect(state_dir / "catalog.sqlite") as db:
        db.execute("DELETE FROM segments WHERE base = ?", (original[0][0],))
        db.execute("UPDATE segments SET segment_id = randomblob(16) WHERE base = ?", (original[1][0],))
        db.execute("UPDATE segments SET size_bytes = 1 WHERE base = ?", (original[2][0],))
    db.close()
    found = rebuilt(capsys, state_dir)
    assert [(item["start"], item["stop"], item["what"]) for item in found["differences"]] == [
        (original[0][0], original[0][1], "not in the catalog"),
        (original[1][0], original[1][1], "not in the catalog"),
        (original[1][0], original[1][1], "not in the bucket"),
        (original[2][0], original[2][1], "other sizes, offsets or keys in the catalog"),
    ]
    assert rows(state_dir, "SELECT base, next_base, segment_id FROM segments ORDER BY base") == original
    assert rebuilt(capsys, state_dir)["different"] == 0


def test_state_that_only_the_old_catalog_has_is_preserved(capsys: pytest.CaptureFixture[str], state_dir: Path) -> None:
    """That is uploads and deletes in progress, and the highest uploaded offset."""
    with sqlite3.connect(state_dir / "catalog.sqlite") as db:
        (last,) = db.execute("SELECT max(base) FROM segments").fetchone()
        db.execute("UPDATE segments SET state = 2, due_ms = 77 WHERE base = ?", (last,))
        columns = [name for _, name, *_ in db.execute("PRAGMA table_info(segments)")]
        names = ", ".join(columns)
        values = names.replace("segment_id", "x'00112233445566778899aabbccddeeff'").replace("state", "0")
        db.execute(f"INSERT INTO segments ({names}) SELECT {values} FROM segments WHERE base = 0")
        db.execute("UPDATE partitions SET copied_to = 99999, log_start = 3, delete_delay_ms = 5")
    db.close()
    # All heads are rewritten, and all claims are read again.
    meta_query = "SELECT key, value FROM meta WHERE key NOT GLOB 'head:*' AND key NOT GLOB 'claim/*' ORDER BY key"
    before = rows(state_dir, meta_query)
    rebuilt(capsys, state_dir)
    assert rows(state_dir, meta_query) == before
    assert rows(state_dir, "SELECT state, due_ms FROM segments WHERE state <> 1 ORDER BY state") == [(0, None), (2, 77)]
    assert rows(state_dir, "SELECT copied_to, log_start, delete_delay_ms FROM partitions") == [(99999, 3, 5)]


@pytest.mark.parametrize("there", ["damaged", "missing"])
def test_missing_or_corrupt_catalog_is_rebuilt_from_the_bucket(
    capsys: pytest.CaptureFixture[str], state_dir: Path, remote_bucket: BucketFixture, there: str
) -> None:
    partition_id, before = part(state_dir), rows(state_dir)
    for path in state_dir.glob("catalog.sqlite*"):
        path.unlink()
    if there == "damaged":
        (state_dir / "catalog.sqlite").write_bytes(b"no database" * 1000)
    found = rebuilt(capsys, state_dir)
    assert (found["old"], found["different"], found["segments"]) == (there, 0, len(before))

    async def run() -> None:
        harness = harness_at(state_dir.parent, remote_bucket)
        report = await harness.open(run_identity())
        stored = read_head(
            harness.store,
            harness.keys,
            harness.catalog.partitions()[0].topic,
            partition_id.topic_id,
            partition_id.partition,
        )
        assert stored is not None
        assert report.remotes[partition_id].copied_to == stored.head.copied_to
        await harness.close()

    asyncio.run(run())


def test_rebuild_is_refused_while_locked_or_without_an_archive(
    capsys: pytest.CaptureFixture[str], state_dir: Path, remote_bucket: BucketFixture
) -> None:
    lock = state_dir / "tierer.lock"
    with subprocess.Popen(
        [sys.executable, "-c", LOCKED, str(lock)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as daemon:
        assert daemon.stdout is not None
        assert daemon.stdout.readline() == "ok\n"
        result = rebuild(capsys, state_dir)
        daemon.kill()
    assert (result.code, "stop it first" in result.err) == (4, True)
    assert tierd(capsys, "rebuild", "--state", state_dir / "nothing").code == 2
    remote_bucket.bucket.store.delete([remote_bucket.bucket.keys.archive])
    result = rebuild(capsys, state_dir)
    assert (result.code, "holds no archive" in result.err) == (4, True)
    assert not list(old_catalogs(state_dir))


def test_smallest_timestamps_are_rebuilt_and_are_no_difference(
    capsys: pytest.CaptureFixture[str], state_dir: Path
) -> None:
    query = "SELECT smallest_timestamp_ms FROM segments WHERE smallest_timestamp_ms > 0 ORDER BY base"
    before = rows(state_dir, query)
    rows(state_dir, "UPDATE segments SET smallest_timestamp_ms = NULL")
    assert rebuilt(capsys, state_dir)["differences"] == []
    assert rows(state_dir, query) == before != []


@pytest.mark.parametrize("has_catalog", [True, False])
@pytest.mark.parametrize("kinds", [[ObjectKind.LOG], [ObjectKind.MANIFEST], list(ObjectKind)])
def test_segment_with_missing_objects_is_listed_and_recorded_as_lost(
    capsys, state_dir, remote_bucket, kinds, has_catalog
):
    partition_id = part(state_dir)
    base, stop, stem = rows(state_dir, "SELECT base, next_base, stem FROM segments ORDER BY base")[1]
    remote_bucket.bucket.store.delete([stem + kind for kind in kinds])
    for path in () if has_catalog else state_dir.glob("catalog.sqlite*"):
        path.unlink()
    found = rebuilt(capsys, state_dir)
    assert (found["different"], [(item["start"], item["stop"], item["what"]) for item in found["differences"]]) == (
        1,
        [(base, stop, f"{stem}{kinds[0]} is missing from the bucket")],
    )
    with closing(Catalog.open(state_dir / "catalog.sqlite")) as catalog:
        assert LostSegments(catalog).ranges(partition_id) == ((base, stop),)
