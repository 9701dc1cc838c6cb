"""An export that is interrupted at any step resumes without a duplicate or a lost record."""

import os
from contextlib import closing, suppress
from itertools import count, takewhile
from random import Random

import pytest

from kit.builders.plugin_bucket import PartitionBuilder, bucket_of
from kit.fakes.clock import FakeClock
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from kit.harnesses.record_outputs import read_export, with_position
from kit.harnesses.records import fill_randomly, open_reader
from tierd.base.errors import DiskFull, RemoteUnavailable
from tierd.query.export import exporter as dated_files
from tierd.query.export import parquet
from tierd.query.export.directory_target import open_export_directory
from tierd.query.export.exporter import CHECKPOINT_INTERVAL_MS, Exporter, plan_remaining
from tierd.query.export.file_encoders import FileContents, FileFormat, load_encoder
from tierd.query.export.target import PROGRESS, ExportJob
from tierd.query.records import segment_reader
from tierd.query.records.selection import Selection
from tierd.storage.fs.posix_disk import PosixDisk

JOB = ExportJob(archive_id=None, topic="t", topic_id="id", options={}, since_ms=None, until_ms=None)


@pytest.fixture
def source(tmp_path, monkeypatch, request):
    """A reader of two partitions that yields small blocks, and their records. Its parameter is their disorder."""
    disorder_ms = getattr(request, "param", 5000)
    monkeypatch.setattr(segment_reader, "_BLOCK_BYTES", 1200)
    monkeypatch.setattr(parquet, "_ROW_GROUP_BYTES", 1)
    monkeypatch.setattr(parquet, "_BUFFER_BYTES", 2000)
    first = PartitionBuilder("t")
    logs, expected = [first, PartitionBuilder("t", 1, first.topic_id)], []
    for log in logs:
        records = fill_randomly(log, Random(log.partition), 12, disorder_ms=disorder_ms)[1]
        expected += with_position("t", log.partition, records)
    with open_reader(bucket_of([(log, [(0, log.end)]) for log in logs]), tmp_path) as archive:
        yield archive, expected


def export(
    archive,
    disk,
    path,
    file_format=FileFormat.JSONL,
    *,
    limit=None,
    file_bytes=2500,
    wrap=iter,
    clock=None,
    by_date=False,
):
    with open_export_directory(disk, path, JOB, dry_run=False) as directory:
        encoder = load_encoder(file_format, FileContents("t"))
        exporter = Exporter(
            directory,
            file_format,
            encoder,
            clock or FakeClock(),
            file_bytes=file_bytes,
            skip_missing=False,
            by_date=by_date,
        )
        with closing(
            plan_remaining(archive, directory.job.topic, directory, Selection(limit=limit)).events()
        ) as events:
            exporter.run(wrap(events))


def hidden_files(path):
    return [name for name in os.listdir(path) if name.startswith(".")]


@pytest.mark.parametrize(
    ("file_format", "limit", "failure"),
    [
        (FileFormat.JSONL, None, "kill"),
        (FileFormat.JSONL, None, "power"),
        (FileFormat.JSONL, 30, "kill, restart, power"),
        (FileFormat.JSONL, 30, "partial"),
        (FileFormat.PARQUET, None, "partial"),
    ],
)
def test_export_resumes_after_a_failure_at_every_step(source, tmp_path, file_format, limit, failure):
    archive, expected = source
    for step in count(1):
        root = tmp_path / str(step)
        root.mkdir()
        disk, path = PowerCutDisk(root, dies_at=step), root / "out"
        with suppress(PowerCut):
            export(archive, disk, path, file_format, limit=limit)
        seen = {file: file.read_bytes() for file in path.glob("part-*")}
        is_finished = disk.steps < step
        if failure == "kill, restart, power":
            disk.power_on()
            with open_export_directory(disk, path, JOB, dry_run=False):
                pass
        if failure != "kill":
            disk.lose_unsynced(Random(step) if failure == "partial" else None)
        visible = read_export(path)
        assert visible == expected[: len(visible)]
        if is_finished:
            assert visible == expected[:limit]
            break
        export(archive, PosixDisk(), path, file_format, limit=limit, file_bytes=10**6)
        assert read_export(path) == expected[:limit], disk.trace[-3:]
        assert all(file.read_bytes() == data for file, data in seen.items())
        assert hidden_files(path) == [PROGRESS]
    assert len(seen) > 1


@pytest.mark.parametrize("source", [86_400_000], indirect=True)
def test_export_by_date_resumes_after_a_power_cut_at_every_step(source, tmp_path, monkeypatch):
    archive, expected = source
    monkeypatch.setattr(dated_files, "_DATE_OVERHEAD_BYTES", 0)
    monkeypatch.setattr(dated_files, "_MAX_HELD_BYTES", 1500)
    for step in count(1):
        root = tmp_path / str(step)
        root.mkdir()
        disk, path = PowerCutDisk(root, dies_at=step), root / "out"
        with suppress(PowerCut):
            export(archive, disk, path, limit=30, file_bytes=3500, by_date=True)
        is_finished = disk.steps < step
        disk.lose_unsynced(Random(step) if step % 2 and not is_finished else None)
        if not is_finished:
            export(archive, PosixDisk(), path, limit=30, file_bytes=10**6, by_date=True)
        assert sorted(read_export(path), key=lambda record: record[:3]) == expected[:30], disk.trace[-3:]
        assert hidden_files(path) == [PROGRESS]
        if is_finished:
            break
    assert len(list(path.glob("date=*/part-*"))) > len(list(path.glob("date=*"))) > 1
    # The fake disk makes a rename durable with either of its directories. POSIX does not promise that.
    for file in path.glob("date=*/part-*"):
        renamed = next(at for at, text in enumerate(disk.trace) if text.endswith(f".tmp {file.name}"))
        following = takewhile(lambda text: text.startswith(("replace", "fsync_dir")), disk.trace[renamed:])
        assert f"fsync_dir {file.parent.name}" in following


@pytest.mark.parametrize("file_format", FileFormat)
def test_full_disk_leaves_a_directory_that_resumes(source, tmp_path, file_format):
    archive, expected = source
    for capacity_bytes in range(0, 9000, 700):
        path = tmp_path / str(capacity_bytes)
        path.mkdir()
        with pytest.raises(DiskFull):
            export(archive, PowerCutDisk(path, capacity_bytes=capacity_bytes), path, file_format)
        export(archive, PosixDisk(), path, file_format)
        assert read_export(path) == expected


def test_outage_keeps_the_records_that_were_read(source, tmp_path):
    archive, expected = source

    def fail_after_first_block(events):
        yield next(events)
        raise RemoteUnavailable("down")

    with pytest.raises(RemoteUnavailable):
        export(archive, PosixDisk(), tmp_path / "out", file_bytes=10**6, wrap=fail_after_first_block)
    assert read_export(tmp_path / "out")
    export(archive, PosixDisk(), tmp_path / "out")
    assert read_export(tmp_path / "out") == expected


@pytest.mark.parametrize("file_format", FileFormat)
def test_slow_export_commits_periodically(source, tmp_path, file_format):
    clock, path, counts = FakeClock(), tmp_path / "out", []

    def interrupt_after_three_blocks(events):
        for elapsed_ms in (CHECKPOINT_INTERVAL_MS - 1, 1, 0):
            clock.advance(elapsed_ms)
            block = next(events)
            counts.append(len(block.records))
            yield block
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        export(
            source[0], PosixDisk(), path, file_format, file_bytes=10**6, wrap=interrupt_after_three_blocks, clock=clock
        )
    assert len(read_export(path)) == sum(counts[:2]) < sum(counts)
    assert hidden_files(path) == [PROGRESS]
