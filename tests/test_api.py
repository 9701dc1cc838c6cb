"""The arguments and errors of `tierd.open_archive(...).read`."""

import subprocess
import sys
from datetime import UTC, datetime, timedelta
from random import Random

import pytest

import tierd
from kit.builders.plugin_bucket import PartitionBuilder
from kit.harnesses.record_outputs import upload, with_position
from kit.harnesses.records import T0_MS, fill_randomly
from tierd.api import MissingCause, MissingRecordsError
from tierd.base.errors import StartRefused, UsageError


@pytest.fixture
def archive_with_gap(tmp_path):
    log = PartitionBuilder("t")
    for number in range(6):
        log.data(T0_MS + 1000 * number)
    upload(tmp_path, log, (0, 2), (4, 6))
    with tierd.open_archive(f"file:{tmp_path}") as archive:
        yield archive


def test_arguments_select_records(tmp_path):
    log = PartitionBuilder("t", 1)
    written, committed = (with_position("t", 1, records) for records in fill_randomly(log, Random(2), 40)[:2])
    upload(tmp_path / "bucket", log, (0, log.end))
    (tmp_path / "tierd.toml").write_text(f'remote.url = "file:{tmp_path}/bucket"')
    since, until_ms = datetime.fromtimestamp(T0_MS // 1000 + 20, UTC), T0_MS + 60_000
    in_range = [r for r in committed if T0_MS + 20_000 <= r.timestamp < until_ms]
    with tierd.open_archive(config=tmp_path / "tierd.toml") as archive:
        for arguments, expected in (
            ({}, committed),
            ({"isolation": "read_uncommitted"}, written),
            ({"partitions": 0}, []),
            ({"partitions": [1, 0, 1], "limit": 3}, committed[:3]),
            ({"from_offset": 20, "to_offset": 60}, [r for r in committed if 20 <= r.offset < 60]),
            ({"since": since, "until": until_ms}, in_range),
            ({"since": since.isoformat(), "until": until_ms, "max_lateness": timedelta(seconds=11)}, in_range),
            ({"since": "2h"}, []),
            ({"until": timedelta(hours=2)}, committed),
            ({"key": "k1"}, [r for r in committed if r.key == b"k1"]),
            ({"key": b""}, [r for r in committed if r.key == b""]),
        ):
            assert list(archive.read("t", **arguments)) == expected, arguments
        assert [a for a, _ in zip(archive.read("t"), archive.read("t"), strict=True)] == committed


def test_missing_records_raise_or_go_to_the_callback(archive_with_gap):
    records = archive_with_gap.read("t")
    assert [next(records).offset, next(records).offset] == [0, 1]
    with pytest.raises(MissingRecordsError, match="t-0: cannot read offsets 2 to 3") as caught:
        next(records)
    missing = []
    assert [record.offset for record in archive_with_gap.read("t", on_missing=missing.append)] == [0, 1, 4, 5]
    assert missing == [caught.value.missing]
    assert (missing[0].start, missing[0].stop, missing[0].cause) == (2, 4, MissingCause.GAP)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"topic": "tt"}, "did you mean t"),
        ({"partitions": 1}, "no partition 1"),
        ({"since": datetime(2026, 1, 1)}, "with its zone"),
        ({"until": "soon"}, "until='soon'"),
        ({"from_offset": 3, "to_offset": 2}, "before its start"),
        ({"limit": -1}, "must not be negative"),
        ({"key": 5}, "key must be"),
        ({"partitions": "0"}, "partitions must be"),
        ({"from_offset": "5"}, "from_offset must be"),
        ({"max_lateness": 5, "until": T0_MS}, "max_lateness must be"),
        ({"isolation": "all"}, "isolation must be"),
    ],
)
def test_invalid_arguments_fail_before_iteration(archive_with_gap, arguments, message):
    with pytest.raises(UsageError, match=message):
        archive_with_gap.read(**{"topic": "t"} | arguments)


def test_missing_or_empty_bucket_is_an_error(tmp_path):
    with pytest.raises(UsageError, match="no bucket given"):
        tierd.open_archive()
    with tierd.open_archive(f"file:{tmp_path}") as archive, pytest.raises(StartRefused, match="contains no archive"):
        archive.read("t")


def test_closing_removes_the_temporary_files_during_a_read(tmp_path, monkeypatch):
    log = PartitionBuilder("t")
    log.data(T0_MS, 3)
    upload(tmp_path / "bucket", log, (0, 3))
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "tmp"))
    with tierd.open_archive(f"file:{tmp_path}/bucket") as archive:
        records = archive.read("t")
        next(records)
        assert list((tmp_path / "tmp").iterdir())
    assert not list((tmp_path / "tmp").iterdir())


def test_each_read_includes_what_was_archived_since_the_last(tmp_path):
    log = PartitionBuilder("t")
    log.data(T0_MS)
    log.data(T0_MS)
    upload(tmp_path, log, (0, 1))
    with tierd.open_archive(f"file:{tmp_path}") as archive:
        earlier = archive.read("t")
        upload(tmp_path, log, (1, 2))
        assert [record.offset for record in archive.read("t")] == [0, 1]
        assert [record.offset for record in earlier] == [0]


def test_closed_archive_is_a_usage_error(archive_with_gap):
    started, unstarted = archive_with_gap.read("t", on_missing=id), archive_with_gap.read("t")
    next(started)
    archive_with_gap.close()
    for use in (started.__iter__, unstarted.__iter__, archive_with_gap.topics, lambda: archive_with_gap.read("t")):
        with pytest.raises(UsageError, match="archive is closed"):
            list(use())


def test_unclosed_archive_stays_open_for_its_read_and_is_cleaned_up_at_exit(tmp_path):
    log = PartitionBuilder("t")
    log.data(T0_MS, 3)
    upload(tmp_path / "bucket", log, (0, 3))
    (tmp_path / "tmp").mkdir()
    script = f"""
import gc, os, tempfile, tierd
tempfile.tempdir = "{tmp_path}/tmp"
records = tierd.open_archive("file:{tmp_path}/bucket").read("t")
gc.collect()
print(next(records).offset, len(os.listdir(tempfile.tempdir)))
"""
    result = subprocess.run([sys.executable, "-W", "error", "-c", script], capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout, result.stderr) == (0, "0 1\n", "")
    assert not list((tmp_path / "tmp").iterdir())
