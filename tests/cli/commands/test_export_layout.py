"""`tierd export`: folders by date, the Parquet columns, exports of the previous release, and a bucket as the target."""

import json
import re
from datetime import UTC, datetime
from random import Random

import duckdb
import pyarrow.parquet as pq
import pytest

from kit.builders.plugin_bucket import EPOCH, PartitionBuilder
from kit.builders.schema_records import Registry, frame, upload_topic
from kit.harnesses.cli import tierd
from kit.harnesses.record_outputs import JSON_KEYS, read_export, upload, with_position
from tierd.query.export import exporter
from tierd.query.export.target import PROGRESS
from tierd.query.records import segment_reader
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

DAY_MS = 86_400_000
MIDNIGHT_MS = 1_735_689_600_000
"""2025-01-01."""
NO_DATE = "date=__HIVE_DEFAULT_PARTITION__"


class Topic:
    def __init__(self, capsys, root):
        self.capsys, self.bucket, self.out = capsys, root / "bucket", root / "out"
        self.log, self.records = PartitionBuilder("t"), []

    def add(self, times_ms, values=None, batch_records=1):
        """Upload a segment with a record for each time. Its key is its value."""
        start = self.log.end
        values = values or [b"v" * 100] * len(times_ms)
        records = [Record(start + n, time_ms, values[n], values[n]) for n, time_ms in enumerate(times_ms)]
        for at in range(0, len(records), batch_records):
            self.log.batches.append(encode_batch(records[at : at + batch_records], leader_epoch=EPOCH))
        upload(self.bucket, self.log, (start, self.log.end))
        self.records += with_position("t", 0, records)

    def export(self, *words, file_format="parquet", code=0):
        places = (f"--remote=file:{self.bucket}", "--to", self.out)
        result = tierd(self.capsys, "export", "t", "--format", file_format, *places, *words)
        assert result.code == code, result.err
        return result

    def assert_exported_by_date(self):
        found = []
        for folder in self.out.glob("[!.]*"):
            for record in (records := read_export(folder)):
                has_date = 0 <= record.timestamp < 253_402_300_800_000
                time = datetime.fromtimestamp(record.timestamp // 1000, UTC) if has_date else None
                assert folder.name == (f"date={time.date()}" if time else NO_DATE)
            assert records == sorted(records, key=lambda record: record.offset)
            found += records
        assert sorted(found, key=lambda record: record.offset) == self.records

    def version(self):
        return json.loads((self.out / PROGRESS).read_text().splitlines()[0])["version"]

    def files(self):
        return sorted(self.out.rglob("part-*"))


@pytest.fixture
def topic(capsys, tmp_path):
    return Topic(capsys, tmp_path)


def query(sql):
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as db:
        return db.sql(sql).fetchall()


@pytest.mark.parametrize("file_format", ["jsonl", "parquet"])
def test_duckdb_prunes_the_date_folders(topic, file_format):
    odd_ms = [-1, -5, 0, 253_402_300_799_999, 253_402_300_800_000, MIDNIGHT_MS * 1000, 2**63 - 1]
    topic.add([MIDNIGHT_MS - 1, MIDNIGHT_MS, *odd_ms, MIDNIGHT_MS + DAY_MS - 1, MIDNIGHT_MS - DAY_MS])
    topic.export("--by-date", file_format=file_format)
    topic.add([MIDNIGHT_MS + 5, -1])
    topic.export("--by-date", file_format=file_format)
    topic.assert_exported_by_date()
    files = f"'{topic.out}/*/*.{file_format}'"
    assert query(f"SELECT count(*), any_value(typeof(date)) FROM {files} WHERE date IS NULL") == [(6, "DATE")]
    selection = f"""SELECT "offset" FROM {files} WHERE date = '2025-01-01' ORDER BY 1"""
    assert query(selection) == [(1,), (9,), (11,)]
    assert re.search(r"Scanning Files: 2/7\b", query(f"EXPLAIN ANALYZE {selection}")[0][1])


@pytest.mark.parametrize(
    ("times_ms", "max_files"),
    [
        ([MIDNIGHT_MS + 30 * (n - 1500) + Random(n).randint(-20_000, 20_000) for n in range(3000)], 8),
        ([MIDNIGHT_MS - n % 2 for n in range(3000)], 8),
        ([MIDNIGHT_MS + n * DAY_MS // 300 for n in range(3000)], 10),
        ([MIDNIGHT_MS + Random(n).randrange(20) * DAY_MS for n in range(3000)], 150),
    ],
    ids=["midnight", "alternating", "ordered", "random"],
)
def test_interleaved_dates_give_few_files_in_bounded_memory(topic, monkeypatch, times_ms, max_files):
    held_bytes, add = [], exporter.DatedFiles.add

    def add_and_measure(self, records):
        add(self, records)
        held_bytes.append(sum(held.size_bytes for held in self._held.values()))

    monkeypatch.setattr(exporter.DatedFiles, "add", add_and_measure)
    monkeypatch.setattr(exporter, "_MAX_HELD_BYTES", 250_000)
    monkeypatch.setattr(exporter, "_BLOCK_RECORDS", 30)
    monkeypatch.setattr(segment_reader, "_BLOCK_BYTES", 10_000)
    topic.add(times_ms, batch_records=50)
    topic.export("--by-date", file_format="jsonl")
    topic.assert_exported_by_date()
    assert len(topic.files()) <= max_files
    assert max(held_bytes) <= 250_000


def test_time_is_a_utc_timestamp_with_statistics(topic):
    topic.add([MIDNIGHT_MS + 1, -1, MIDNIGHT_MS, 2**62])
    topic.export()
    rows = query(f"SELECT typeof(time), epoch_ms(time) FROM '{topic.out}/*.parquet'")
    assert rows == [("TIMESTAMP WITH TIME ZONE", time_ms) for time_ms in (MIDNIGHT_MS + 1, None, MIDNIGHT_MS, None)]
    group = pq.ParquetFile(topic.files()[0]).metadata.row_group(0)
    statistics = group.column(group.num_columns - 1).statistics
    assert (statistics.min_raw, statistics.max_raw, statistics.null_count) == (MIDNIGHT_MS, MIDNIGHT_MS + 1, 2)


@pytest.mark.parametrize("invalid", [[], [b"\xc3", b"\xa9"], [b"\xed\xa0\x80"], [b"\xc0\x80"], [b"\xf4\x90\x80\x80"]])
def test_text_keeps_invalid_utf8_as_bytes(topic, invalid):
    texts = ['{"city":"Zürich"}', "", None, "\0"]
    values = [*(None if text is None else text.encode() for text in texts), *invalid]
    topic.add([MIDNIGHT_MS] * len(values), values)
    topic.export("--text")
    expected = [*((text, None) for text in texts), *((None, data) for data in invalid)]
    for name in ("key", "value"):
        assert query(f"SELECT {name}, {name}_bytes FROM '{topic.out}/*.parquet'") == expected
    assert "(--text, which this command omits)" in topic.export(code=4).err


@pytest.mark.parametrize("file_format", ["jsonl", "parquet"])
def test_decode_keeps_what_it_cannot_decode(topic, file_format):
    registry = Registry()
    registry.register("t-value", {"type": "record", "name": "R", "fields": [{"name": "n", "type": "int"}]})
    upload_topic(topic.bucket, "_schemas", registry.records)
    unknown = frame(9, b"a")
    topic.add([MIDNIGHT_MS] * 5, [frame(1, b"\x54"), unknown, b"plain", b"\xff", None])
    result = topic.export("--decode", "--json", file_format=file_format, code=1)
    assert "t-0: offset 1: cannot decode the value" in result.err
    assert json.loads(result.out)["undecodable"] > 0
    if file_format == "parquet":
        rows = query(f"SELECT value, value_bytes FROM '{topic.out}/*.parquet'")
        assert rows == [('{"n":42}', None), (None, unknown), ("plain", None), (None, b"\xff"), (None, None)]
    else:
        values = [json.loads(line)["value"] for line in topic.files()[0].read_text().splitlines()]
        assert values == [{"n": 42}, unknown.decode(), "plain", {"base64": "/w=="}, None]
    assert "(--decode, which this command omits)" in topic.export(file_format=file_format, code=4).err
    assert topic.version() == 4


def test_decoded_string_has_no_quotes_in_parquet(topic):
    registry = Registry()
    registry.register("t-value", '"string"')
    registry.register("t-value", "{}", "JSON")
    upload_topic(topic.bucket, "_schemas", registry.records)
    surrogate = frame(2, rb'"\ud800"')
    topic.add([MIDNIGHT_MS] * 3, [frame(1, b'\x06k"0'), frame(1, b"\0"), surrogate])
    topic.export("--decode")
    assert query(f"SELECT key, key_bytes FROM '{topic.out}/*.parquet'") == [
        ('k"0', None),
        ("", None),
        (None, surrogate),
    ]
    for option, is_noted in (("--key=k", True), ("--grep=^k", True), ("--grep=k", True), ("--from-offset=9", False)):
        result = tierd(topic.capsys, "cat", "t", f"--remote=file:{topic.bucket}", "--decode", option)
        assert ("match the stored bytes" in result.err) is is_noted


def test_other_header_filter_is_named_as_it_was_given(topic):
    topic.add([MIDNIGHT_MS])
    topic.export("--header=a=")
    assert (
        "(--header a=, not --header a=1 --header 'b=x y')" in topic.export("--header=a=1", "--header=b=x y", code=4).err
    )


def test_export_of_the_previous_release_keeps_its_columns(topic):
    topic.add([MIDNIGHT_MS])
    topic_id = json.loads(topic.export("--dry-run", "--json").out)["topic_id"]
    unset = ("--encoding", "--partition", "--since", "--until", "--from-offset", "--to-offset", "--key-base64")
    options = dict.fromkeys((*unset, "--limit", "--max-lateness"))
    options |= {"--format": "parquet", "--isolation": "read_committed"}
    job = {"version": 1, "archive_id": None, "topic": "t", "topic_id": topic_id, "options": options}
    topic.out.mkdir()
    (topic.out / PROGRESS).write_text(json.dumps(job | {"since_ms": None, "until_ms": None}) + "\n")
    assert "(no --text, not --text)" in topic.export("--text", code=4).err
    assert "do not have the column time" in topic.export().err
    assert pq.read_schema(topic.files()[0]).names == JSON_KEYS
    assert read_export(topic.out) == topic.records


@pytest.mark.parametrize(
    ("option", "version"),
    [("--text", 1), ("--format=parquet", 2), ("--by-date", 2), ("--header=a=", 2), ("--grep=", 2)],
)
def test_only_an_export_that_the_previous_release_cannot_continue_has_version_2(topic, option, version):
    topic.add([MIDNIGHT_MS])
    topic.export(option, file_format="jsonl")
    assert topic.version() == version


@pytest.mark.s3
def test_export_to_a_bucket(topic, minio_bucket, tmp_path, monkeypatch):
    for name, value in minio_bucket.env.items():
        monkeypatch.setenv(name, value)
    source, target = (minio_bucket.with_prefix(f"{tmp_path.name}/{name}") for name in ("archive", "lake +%é"))

    def export(*words, to=target.url, code=0):
        source.mirror(topic.bucket)
        return topic.export("--by-date", "--remote", source.url, *source.set_args, "--to", to, *words, code=code)

    topic.add([MIDNIGHT_MS - 1, MIDNIGHT_MS, -1])
    assert "inside the archive" in export(to=f"{source.url}out", code=2).err
    assert "has other files" in export(to=f"{minio_bucket.url}{tmp_path.name}", code=4).err
    export("--dry-run")
    assert target.objects() == []
    assert f"exported to {target.url}: 3 records, 3 files" in export(to=target.url.rstrip("/")).out
    with target.assert_unchanged():
        export()
    topic.add([MIDNIGHT_MS])
    assert "total in the bucket: 4 records, 4 files" in export().out
    for key in target.objects():
        path = topic.out / key.removeprefix(target.bucket.keys.prefix)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(target.bucket.store.get(key))
    topic.assert_exported_by_date()
    assert [path.name for path in topic.out.rglob(".*")] == [PROGRESS]
