"""`tierd export` on directory buckets: its files, repeated runs, and the directories that it refuses."""

import fcntl
import json
import os
import shutil
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random

import duckdb
import pytest

from kit.builders.plugin_bucket import PartitionBuilder
from kit.fakes.power_cut_disk import PowerCutDisk
from kit.harnesses.bucket import in_folder
from kit.harnesses.cli import tierd
from kit.harnesses.record_outputs import JSON_KEYS, read_export, upload, with_position
from kit.harnesses.records import T0_MS, fill_randomly
from kit.servers.archive_daemon import tree
from tierd.base.clock import SystemClock
from tierd.cli.commands import export as export_command
from tierd.query.export.target import PROGRESS, ExportJob
from tierd.query.records import segment_reader
from tierd.remote.format.claims import ClaimHolder, OwnerClaim, put_claim


@dataclass
class Setup:
    """A topic with one record per offset and second in partition 0, none of which is uploaded yet."""

    capsys: pytest.CaptureFixture[str]
    bucket: Path
    out: Path
    log: PartitionBuilder

    def upload(self, *ranges):
        upload(self.bucket, self.log, *ranges)

    def run(self, *words, file_format="jsonl", topic="t"):
        places = (f"--remote=file:{self.bucket}", "--to", self.out)
        return tierd(self.capsys, "export", topic, "--format", file_format, *places, *words)

    def summary(self, *words, code=0):
        result = self.run("--json", *words)
        assert result.code == code, result.err
        return json.loads(result.out)

    def offsets(self, partition=0):
        return [record.offset for record in read_export(self.out) if record.partition == partition]

    def assert_fails(self, code, message, *words, **options):
        before = tree(self.out)
        result = self.run(*words, **options)
        assert (result.code, result.out) == (code, "")
        assert message in result.err
        assert tree(self.out) == before


@pytest.fixture
def setup(capsys, tmp_path):
    log = PartitionBuilder("t")
    for number in range(40):
        log.data(T0_MS + 1000 * number)
    return Setup(capsys, tmp_path / "bucket", tmp_path / "new" / "out", log)


def ranges(summary):
    return [(item["partition"], item["start"], item["stop"], item["skipped"]) for item in summary["missing"]]


@pytest.mark.parametrize("file_format", ["jsonl", "parquet"])
def test_duckdb_queries_the_files(setup, monkeypatch, file_format):
    monkeypatch.setattr(segment_reader, "_BLOCK_BYTES", 1000)
    expected = []
    for partition in range(2):
        log = PartitionBuilder("t", partition, setup.log.topic_id)
        expected += with_position("t", partition, fill_randomly(log, Random(partition), 40)[1])
        upload(setup.bucket, log, (0, log.end))
    assert setup.run("--file-size=4KiB", file_format=file_format).code == 0
    assert read_export(setup.out) == expected
    sizes = [path.stat().st_size for path in setup.out.glob(f"*.{file_format}")]
    assert len(sizes) > 4
    assert max(sizes) < 12_000

    value = "value"
    if file_format == "jsonl":
        value = "if(json_type(value) = 'OBJECT', from_base64(value->>'base64'), encode(value->>'$'))"
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as db:
        files = f"'{setup.out}/*.{file_format}'"
        assert db.sql(f"FROM {files}").columns == JSON_KEYS + ["time"] * (file_format == "parquet")
        if file_format == "jsonl":
            types = "topic: 'TEXT', partition: 'INT', 'offset': 'INT', timestamp: 'BIGINT', value: 'JSON'"
            files = f"read_json({files}, columns = {{{types}, headers: 'JSON[]'}})"
        rows = db.sql(f'SELECT topic, partition, "offset", timestamp, {value}, len(headers) FROM {files} ORDER BY 2, 3')
        assert rows.fetchall() == [(*record[:4], record.value, len(record.headers)) for record in expected]


def test_jsonl_has_the_lines_of_cat(setup):
    setup.upload((0, 40))
    setup.run("--encoding=base64")
    printed = tierd(setup.capsys, "cat", "t", f"--remote=file:{setup.bucket}", "--json", "--encoding=base64")
    assert (setup.out / "part-00000-00000000000000000000.jsonl").read_text() == printed.out


def test_repeated_run_adds_only_new_records(setup):
    setup.upload((0, 10))
    first = setup.summary()
    assert (first["records"], first["files"], first["resumed"], first["complete"]) == (10, 1, False, True)
    files = {path: path.read_bytes() for path in setup.out.iterdir()}
    assert setup.summary() == first | {"resumed": True, "source_bytes": 0, "records": 0, "files": 0, "bytes": 0}
    assert {path: path.read_bytes() for path in setup.out.iterdir()} == files
    setup.upload((10, 25))
    upload(setup.bucket, replace(setup.log, partition=1), (0, 5))
    result = setup.run()
    assert "20 records, 2 files" in result.out
    assert "total in the directory: 30 records, 3 files" in result.out
    assert (setup.offsets(), setup.offsets(1)) == (list(range(25)), list(range(5)))


def test_open_transaction_is_exported_after_its_commit(setup):
    setup.log.data(T0_MS, producer=(7, 0))
    setup.log.data(T0_MS)
    setup.log.marker(T0_MS, (7, 0))
    setup.upload((0, 42))
    assert "offsets 40 to 41 are left out" in setup.run().err
    setup.upload((42, 43))
    setup.run()
    assert setup.offsets() == list(range(42))


def test_limit_counts_the_records_of_all_runs(setup):
    for start, records in ((0, 10), (10, 5), (20, 0)):
        setup.upload((start, start + 10))
        assert setup.summary("--limit=15")["records"] == records
    assert setup.offsets() == list(range(15))


def test_relative_time_keeps_its_first_meaning(setup, monkeypatch):
    setup.upload((0, 10))
    monkeypatch.setattr(SystemClock, "now_ms", lambda _: T0_MS + 7_205_000)
    setup.summary("--since=2h")
    setup.upload((10, 20))
    monkeypatch.setattr(SystemClock, "now_ms", lambda _: T0_MS + 99_000_000)
    assert "--since 2h means 2023-11-14 22:13:25 UTC" in setup.run("--since=2h").err
    assert setup.offsets() == list(range(5, 20))
    assert setup.summary(f"--since={T0_MS + 5000}")["records"] == 0
    setup.assert_fails(4, "--since 2h, not --since 3h", "--since=3h")


def test_gap_ends_its_partition_until_it_is_filled(setup):
    setup.upload((0, 10), (20, 30))
    upload(setup.bucket, replace(setup.log, partition=1), (0, 5))
    for _ in range(2):
        summary = setup.summary(code=1)
        assert (ranges(summary), summary["complete"]) == ([(0, 10, 20, False)], False)
    assert (setup.offsets(), setup.offsets(1)) == (list(range(10)), list(range(5)))
    result = setup.run()
    assert "incomplete" in result.out
    assert "t-0: cannot read offsets 10 to 19" in result.err
    assert "--skip-missing" in result.err
    setup.upload((10, 20))
    assert setup.summary()["missing"] == []
    assert setup.offsets() == list(range(30))


def test_skipped_range_is_reported_by_every_later_run(setup):
    setup.upload((0, 10), (20, 30))
    setup.summary(code=1)
    assert ranges(setup.summary("--skip-missing", code=1)) == [(0, 10, 20, True)]
    setup.upload((10, 20), (30, 40))
    assert ranges(setup.summary(code=1)) == [(0, 10, 20, True)]
    assert setup.offsets() == [*range(10), *range(20, 40)]


def test_later_partitions_do_not_use_up_the_limit_before_a_gap_is_filled(setup):
    setup.upload((0, 10), (20, 30))
    upload(setup.bucket, replace(setup.log, partition=1), (0, 10))
    for _ in range(2):
        assert ranges(setup.summary("--limit=15", code=1)) == [(0, 10, 20, False)]
    setup.upload((10, 20))
    assert setup.summary("--limit=15")["complete"]
    assert (setup.offsets(), setup.offsets(1)) == (list(range(15)), [])


def test_records_that_expired_between_runs_are_missing(setup):
    setup.upload((0, 10))
    setup.summary()
    shutil.rmtree(setup.bucket)
    setup.upload((20, 30))
    for words, is_skipped in (((), False), (("--skip-missing",), True)):
        summary = setup.summary(*words, code=1)
        assert (ranges(summary), summary["missing"][0]["cause"]) == ([(0, 10, 20, is_skipped)], "deleted")
    assert setup.offsets() == [*range(10), *range(20, 30)]


def test_archive_that_ends_before_the_exported_offsets_is_mentioned(setup):
    setup.upload((0, 20))
    setup.summary()
    shutil.rmtree(setup.bucket)
    setup.upload((0, 10))
    assert "an earlier run reached offset 20" in setup.run().err


def elect_and_upload(setup, end, stop):
    setup.log.elect(end)
    for offset in range(end, stop):
        setup.log.data(T0_MS + 1000 * offset)
    setup.upload((end, stop))


def list_replaced(summary):
    return [note["message"] for note in summary["not_covered"] if note["kind"] == "replaced"]


@pytest.mark.parametrize("words", [(), ("--grep", "absent"), ("--latest-per-key",)], ids=str)
def test_replaced_offsets_are_reported_by_every_later_run(setup, words):
    setup.upload((0, 10), (10, 20))
    setup.summary(*words)
    elect_and_upload(setup, 10, 30)
    (message,) = list_replaced(setup.summary(*words, code=1))
    assert "t-0: other records have replaced offset 19 and perhaps earlier ones" in message
    elect_and_upload(setup, 30, 40)
    assert list_replaced(setup.summary(*words, code=1)) == [message]


def test_replaced_offsets_are_reported_after_they_have_expired(setup):
    setup.upload((0, 10), (10, 20))
    setup.summary()
    elect_and_upload(setup, 10, 30)
    reported = list_replaced(setup.summary(code=1))
    shutil.rmtree(setup.bucket)
    elect_and_upload(setup, 30, 40)
    assert list_replaced(setup.summary(code=1)) == reported != []


def test_election_that_replaces_only_unexported_offsets_is_no_failure(setup):
    setup.upload((0, 10), (10, 20))
    setup.summary("--to-offset", 10)
    elect_and_upload(setup, 10, 30)
    assert list_replaced(setup.summary("--to-offset", 10)) == []


def test_records_that_a_later_run_of_a_mirror_has_fetched_again_are_no_failure(setup):
    setup.upload((0, 10), (10, 20))
    setup.summary()
    elect_and_upload(setup, 10, 30)
    holder = ClaimHolder(directory_id="d", machine_id="m", inode=1)
    claim = OwnerClaim(
        epoch=setup.log.epoch, incarnation=setup.log.topic_id, holder=holder, host="h", claimed_ms=0, mirror=True
    )
    bucket = in_folder(setup.bucket).bucket
    put_claim(bucket.store, bucket.keys, claim)
    assert list_replaced(setup.summary()) == []


def test_dry_run_writes_nothing_and_lists_gaps(setup):
    setup.upload((0, 10), (20, 30))
    summary = setup.summary("--dry-run", code=1)
    assert (summary["source_bytes"], ranges(summary)) == (2 * len(setup.log.log(0, 10)), [(0, 10, 20, False)])
    assert not setup.out.parent.exists()
    setup.run()
    (setup.out / ".part-00000-00000000000000000010.tmp").touch()
    setup.upload((10, 20))
    before = tree(setup.out)
    assert "would read up to" in setup.run("--dry-run").out
    assert setup.summary("--dry-run")["missing"] == []
    assert tree(setup.out) == before


@pytest.mark.parametrize(
    "option",
    [
        *("--format=parquet", "--encoding=base64", "--partition=0", "--since=1d", "--until=1d", "--from-offset=0"),
        *("--to-offset=5", "--key=", "--limit=5", "--isolation=read_uncommitted"),
        *("--by-date", "--header=a=b", "--grep="),
    ],
)
def test_different_selection_is_refused(setup, option):
    setup.upload((0, 10))
    setup.run()
    setup.assert_fails(4, f"not {option.partition('=')[0]}", option)


def test_refusal_describes_an_omitted_option(setup):
    setup.upload((0, 10))
    setup.run("--limit=5")
    setup.assert_fails(4, "(--limit 5, which this command omits)")
    setup.assert_fails(4, "(--format jsonl, not --format parquet)", "--limit=5", file_format="parquet")


@pytest.mark.parametrize("url", ["s3://own/out/", "HTTPS://user:secret@host/out", "file:out", "file:///out"])
def test_restore_does_not_take_a_url_for_a_directory(setup, monkeypatch, tmp_path, url):
    setup.upload((0, 10))
    monkeypatch.chdir(tmp_path)
    result = tierd(setup.capsys, "restore", f"--remote=file:{setup.bucket}", "--to", url)
    assert (result.code, "takes a local path" in result.err, "secret" in result.err) == (2, True, False)
    assert os.listdir() == ["bucket"]


@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("HTTPS://user:secret@host/out", "the address of a server"),
        ("s3:/own/out", "must follow two slashes"),
        ("s3://own/out", "at most 1GiB"),
    ],
)
def test_invalid_target_is_refused(setup, monkeypatch, tmp_path, target, message):
    setup.upload((0, 10))
    monkeypatch.chdir(tmp_path)
    before = tree(tmp_path)
    result = setup.run("--to", target, "--file-size=2GiB")
    assert (result.code, message in result.err, "secret" in result.err) == (2, True, False)
    assert tree(tmp_path) == before


def test_directory_may_be_inside_a_directory_bucket(setup):
    setup.upload((0, 10))
    setup.out = setup.bucket / "out"
    setup.summary()
    setup.upload((10, 20))
    setup.summary()
    assert setup.offsets() == list(range(20))


def test_file_url_is_the_directory(setup):
    setup.upload((0, 10))
    setup.run()
    assert setup.summary("--to", f"file://{setup.out}")["resumed"]


def test_different_topic_is_refused(setup):
    setup.upload((0, 10))
    setup.run()
    shutil.rmtree(setup.bucket)
    for topic, message in (("t", ", not t."), ("u", ", not u.")):
        upload(setup.bucket, PartitionBuilder(topic, batches=setup.log.batches), (0, 20))
        setup.assert_fails(4, message, topic=topic)


def test_different_archive_is_refused_unless_the_first_had_no_id():
    job = ExportJob(archive_id="a", topic="t", topic_id="id", options={}, since_ms=None, until_ms=None)
    assert list(job.differences(replace(job, archive_id="b"))) == ["archive a, not b"]
    assert not list(replace(job, archive_id=None).differences(job))


def test_foreign_directory_and_concurrent_run_are_refused(setup):
    setup.upload((0, 10))
    setup.out.mkdir(parents=True)
    fd = os.open(setup.out, os.O_RDONLY)
    fcntl.flock(fd, fcntl.LOCK_EX)
    setup.assert_fails(4, "another export is writing")
    os.close(fd)
    (setup.out / "notes\x1b").touch()
    setup.assert_fails(4, "has other files, such as notes\\x1b")
    setup.out /= "notes\x1b"
    setup.assert_fails(4, "is not a directory")


def test_damaged_directory_is_noticed(setup):
    for start in (0, 10):
        setup.upload((start, start + 10))
        setup.run()
    file, progress = min(setup.out.glob("*.jsonl")), setup.out / PROGRESS
    data, lines = file.read_bytes(), progress.read_bytes().splitlines(keepends=True)
    file.write_bytes(data[:-1])
    setup.assert_fails(1, f"{file} has {len(data) - 1} bytes instead of {len(data)}")
    file.unlink()
    setup.assert_fails(1, f"{file} is missing")
    file.write_bytes(data)
    for kept, code, message in (
        ([], 1, "line 1 of"),
        ([lines[0], b"{\n", lines[2]], 1, "line 2 of"),
        (lines[:2], 4, "00010.jsonl is not recorded"),
        ([lines[0].replace(b'"version":1', b'"version":99')], 4, "newer tierd"),
    ):
        progress.write_bytes(b"".join(kept))
        setup.assert_fails(code, message)


def test_full_disk_gives_a_clear_error(setup, monkeypatch, tmp_path):
    setup.upload((0, 40))
    monkeypatch.setattr(export_command, "PosixDisk", lambda: PowerCutDisk(tmp_path, capacity_bytes=1000))
    result = setup.run()
    assert result.code == 1
    assert "repeat the command to resume" in result.err
    assert os.listdir(setup.out) == [PROGRESS]


def test_usage_errors_do_not_create_the_directory(setup, monkeypatch):
    setup.upload((0, 10))
    setup.assert_fails(2, "no partition 3", "--partition=3")
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    monkeypatch.delitem(sys.modules, "tierd.query.export.parquet", raising=False)
    setup.assert_fails(2, "pip install pyarrow", file_format="parquet")
    assert not setup.out.exists()
    assert setup.run().code == 0
