"""The decoding options of `tierd cat` and `tierd export`: schema files, added fields and notes."""

import json
from functools import partial

import pyarrow.parquet as pq
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorSet

from kit.builders.schema_records import Registry, frame, record, upload_topic
from kit.harnesses.cli import tierd
from kit.harnesses.record_outputs import upload
from tierd.query.export.file_encoders import FileContents
from tierd.query.export.parquet import create_schema
from tierd.query.schemas import schema_files
from tierd.query.schemas.protobuf_compiler import compile_files
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import Record

SCHEMA_FIELDS = ["key_schema_id", "key_type", "key_branches", "value_schema_id", "value_type", "value_branches"]
ROW = record("db.Row", day={"type": "int", "connect.name": "io.debezium.time.Date"})
MONEY = 'syntax = "proto3"; package pay; message Money { int32 cents = 1; }'
EVENTS = """syntax = "proto3"; package shop; // é
import "pay/money.proto"; import "google/protobuf/empty.proto";
message Paid { pay.Money total = 1; } message Sent { google.protobuf.Empty to = 2; }"""
PAID = b"\x0a\x02\x08\x07"


@pytest.fixture
def bucket(tmp_path):
    (tmp_path / "bucket").mkdir()
    return tmp_path / "bucket"


@pytest.fixture
def cat(capsys, bucket):
    return partial(tierd, capsys, "cat", "t", f"--remote=file:{bucket}")


@pytest.fixture
def events_file(tmp_path):
    for name, text in {"pay/money.proto": MONEY, "shop/events.proto": EVENTS}.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(text)
    return tmp_path / "shop/events.proto"


def upload_events(bucket):
    registry = Registry()
    registry.register("t-value", record("E", payload=[record("Opened", n="int"), record("Closed", n="int")]))
    upload_topic(bucket, "_schemas", registry.records)
    upload_topic(bucket, "t", [(b"k", frame(1, b"\x02\x02"))])


def test_json_lines_and_parquet_end_with_the_schema_fields(capsys, cat, bucket, tmp_path):
    upload_events(bucket)
    line = json.loads(cat("--decode", "--json").out)
    assert list(line)[6:] == ["headers", *SCHEMA_FIELDS]
    assert [line[name] for name in SCHEMA_FIELDS] == [None, None, None, 1, "E", {"payload": "Closed"}]
    for name in ("jsonl", "parquet"):
        words = (f"--remote=file:{bucket}", "--decode", "--format", name, "--to", tmp_path / name)
        assert tierd(capsys, "export", "t", *words).code == 0
    assert json.loads(next((tmp_path / "jsonl").glob("[!_.]*.jsonl")).read_text()) == line
    [row] = pq.read_table(next((tmp_path / "parquet").glob("*.parquet"))).to_pylist()
    assert list(row)[-6:] == SCHEMA_FIELDS
    assert [row[name] for name in SCHEMA_FIELDS] == [None, None, None, "1", "E", '{"payload":"Closed"}']


@pytest.mark.parametrize("file_format", ["jsonl", "parquet"])
def test_export_that_an_earlier_release_began_keeps_its_columns(capsys, bucket, tmp_path, file_format):
    upload_topic(bucket, "_schemas", [(b'{"keytype":"NOOP"}', None)])
    log = upload_topic(bucket, "t", [(b"k", b"v")] * 2, (0, 1))
    out = tmp_path / "out"
    export = partial(tierd, capsys, "export", "t", f"--remote=file:{bucket}", "--decode", "--format", file_format)
    assert export("--to", out).code == 0
    progress = out / ".tierd-export"
    progress.write_text(progress.read_text().replace('"version":4', '"version":2'))
    upload(bucket, log, (1, 2))
    assert "do not have the schema ids and types" in export("--to", out).err
    first, second = sorted(out.glob("part-*"))
    assert (b"value_type" in first.read_bytes(), b"value_type" in second.read_bytes()) == (True, False)


def test_export_without_types_has_no_schema_fields():
    contents = FileContents("t", is_text=True, decode=lambda *_: ([None], [None]), has_types=False)
    records = RecordColumns()
    records.append(Record(0, 0, None, b"v"))
    assert list(json.loads(contents.format_json_lines(0, records)))[-1] == "headers"
    assert create_schema(contents).names[-1] == "value_bytes"


def test_byte_filters_get_one_note_that_names_where(cat, bucket):
    upload_events(bucket)
    for option in ("--key=k", "--key-base64=aw==", "--grep=."):
        result = cat("--decode", option)
        assert (result.out.count("\n"), result.err.count("--where")) == (1, 1)
        assert "--where" not in cat(option).err
    assert "--where" not in cat("--decode").err


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "cp1252"])
def test_avro_file_needs_no_registry(cat, bucket, tmp_path, encoding):
    path = tmp_path / "a:b.AVSC"
    path.write_text(json.dumps(ROW | {"doc": "é"}, indent=1, ensure_ascii=False), encoding, newline="\r\n")
    upload_topic(bucket, "t", [(b"\x02", b"\x04")])
    result = cat("--key-schema", path, "--value-schema", path, "--connect-types", "--json")
    line = json.loads(result.out)
    assert (result.code, result.other_err) == (0, "")
    assert (line["key"], line["value"]) == ({"day": "1970-01-02"}, {"day": "1970-01-03"})
    assert (line["value_schema_id"], line["value_type"]) == (None, "db.Row")


def test_other_field_uses_the_registry_only_with_decode(cat, bucket, tmp_path):
    upload_events(bucket)
    (path := tmp_path / "key.avsc").write_text('{"type":"fixed","name":"K","size":1}')
    assert cat("--key-schema", path, "--decode", "-f", "%k %s").out == '"aw==" {"payload":{"n":1}}'
    assert "left 1 value without a schema" in cat("--key-schema", path).err
    assert cat("--connect-types", "-f", "%k %s").out == 'k {"payload":{"n":1}}'


def test_protobuf_file_and_descriptor_set_with_and_without_a_prefix(cat, bucket, tmp_path, events_file):
    files = compile_files(EVENTS, [("pay/money.proto", MONEY)])
    (descriptors := tmp_path / "events.pb").write_bytes(FileDescriptorSet(file=files[::-1]).SerializeToString())
    upload_topic(bucket, "t", [(None, PAID), (None, frame(9, b"\0" + PAID)), (None, b"\x08\x00")])
    for argument in (f"{events_file}:Paid", f"{descriptors}:shop.Paid"):
        result = cat("--value-schema", argument, "-f", "%s\n")
        assert (result.code, result.out.splitlines()[:2]) == (1, ['{"total":{"cents":7}}'] * 2)
        assert "ignored the schema registry's id in 1 value" in result.err
        assert "offset 2: cannot decode the value: it does not fit" in result.err
    for argument in (events_file, descriptors, f"{events_file}:Other"):
        result = cat("--value-schema", argument)
        assert (result.code, ":MESSAGE with one of shop.Paid, shop.Sent" in result.err) == (2, True)
    assert cat("--value-schema", tmp_path / "pay/money.proto", "--limit=0").code == 0


@pytest.mark.parametrize(
    ("argument", "content", "cause"),
    [
        ("s.avsc", None, "No such file"),
        ("s.avsc", b" \n", "is empty"),
        ("s.avsc", b" " * 2000, "larger than the limit"),
        ("s.avsc", b'{"type":\n}', "line 2"),
        ("s.json", b'{"type":"object"}', "invalid schema"),
        ("s.avsc:R", b'"int"', "omit :R"),
        ("s.proto", b'syntax = "proto3";\nmessage {', "line 2"),
        ("s.proto", b'syntax = "proto3";', "defines no message"),
        ("s.proto", b'import "s.proto";', "form a cycle"),
    ],
)
def test_unusable_file_is_refused_before_the_bucket_is_read(cat, tmp_path, monkeypatch, argument, content, cause):
    monkeypatch.setattr(schema_files, "_MAX_FILE_BYTES", 1000)
    path = tmp_path / argument.partition(":")[0]
    if content is not None:
        path.write_bytes(content)
    result = cat("--value-schema", tmp_path / argument)
    assert (result.code, result.out) == (2, "")
    assert [part in result.err for part in ("--value-schema", str(path), cause)] == [True] * 3
