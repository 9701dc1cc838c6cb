"""Schema files as people write them, and the framings of the records that they decode."""

import io
import json
import zlib
from base64 import b64encode
from types import SimpleNamespace

import fastavro
import pytest
import zstandard
from fastavro.schema import fingerprint, to_parsing_canonical_form
from google.protobuf.descriptor_pb2 import FileDescriptorSet

from kit.builders.schema_records import Registry, frame, proto_field, record, to_avro, upload_topic
from kit.harnesses.cli import tierd
from tierd.query.schemas import embedded_schemas, model

OPTIONAL = ["null", "string"]
CITY = record("City", a=OPTIONAL, b=OPTIONAL, c=OPTIONAL, d=OPTIONAL, e="string")
MONEY = record("Money", cents="long")
PAYMENT = record("Payment", retries="int", amount="Money")
P3 = 'syntax = "proto3";'
EVENTS = P3 + "message Opened { string account = 1; } message Closed { string account = 1; }"
ORDER = P3 + "message Order { int64 id = 1; reserved 2; Line line = 3; message Line { int32 n = 1; } }"
GLUE = bytes(range(16))


@pytest.fixture
def cat(capsys, tmp_path):
    """Reads values with a schema file. Later calls without *values* read the same topic."""
    (bucket := tmp_path / "bucket").mkdir()

    def run(argument, schema, values, *words):
        if schema is not None:
            path = tmp_path / argument.partition(":")[0]
            path.write_text(schema if isinstance(schema, str) else json.dumps(schema))
        if values is not None:
            upload_topic(bucket, "t", [item if isinstance(item, tuple) else (None, item) for item in values])
        file = ("--value-schema", tmp_path / argument) if argument else ()
        result = tierd(capsys, "cat", "t", f"--remote=file:{bucket}", "--json", *file, *words)
        lines = list(map(json.loads, result.out.splitlines()))
        values, types = ([line[name] for line in lines] for name in ("value", "value_type"))
        return SimpleNamespace(code=result.code, err=result.other_err, values=values, types=types)

    run.bucket = bucket
    return run


def city(name):
    return to_avro(CITY, dict.fromkeys("abcd") | {"e": name})


def test_data_that_fits_with_and_without_a_prefix_is_read_like_the_other_records(cat):
    result = cat("s.avsc", CITY, [frame(20, city(name)) for name in ("Paris", "Oslo", "Berlin")])
    assert (result.code, [value["e"] for value in result.values]) == (0, ["Paris", "Oslo", "Berlin"])
    assert "several readings of 1 value" in result.err
    assert "offset 0 of t-0: decoded as City after a schema id, although it also fits as City without" in result.err


def test_data_without_a_prefix_can_look_framed(cat):
    odd = "\0\0\0\0\nParis"
    result = cat("s.avsc", CITY, [city(odd), city("Oslo")])
    assert [value["e"] for value in result.values] == [odd, "Oslo"]
    assert "several readings of 1 value" in result.err


@pytest.mark.parametrize("name", ["Oslo", "Paris"])
def test_search_notes_each_ambiguous_record_once_also_if_it_is_left_out(cat, name):
    values = [frame(20, city("Paris")), frame(20, city("Oslo"))]
    assert "several readings of 1 value" in cat("s.avsc", CITY, values, "--where", f"value.e == '{name}'").err


def test_message_index_is_followed_and_the_conflict_is_noted(cat):
    account = proto_field(1, b"a1")
    header = (("__value_schema_id", frame(1, b"\x02\x02")),)
    values = [frame(1, b"\x02\x02" + account), (None, account, header), b"\x03\x00" + GLUE + b"\0" + account]
    result = cat("s.proto:Opened", EVENTS, [*values, frame(1, b"\0" + account), account])
    assert (result.code, result.types) == (0, ["Closed"] * 3 + ["Opened"] * 2)
    assert "another type than the given one in 3 values" in result.err


def test_named_message_is_used_if_the_indexed_one_does_not_fit(cat):
    text = P3 + "message First { int32 n = 1; } message Second { string s = 1; }"
    result = cat("s.proto:Second", text, [frame(1, b"\0" + proto_field(1, b"x"))])
    assert (result.code, result.values) == (0, [{"s": "x"}])
    assert "its index names First, and it is decoded as Second" in result.err


def test_protobuf_fields_of_other_versions_are_counted(cat):
    oslo = proto_field(2, b"Oslo")
    result = cat("s.proto", ORDER, [b"\x08\x01" + oslo, b"\x20\x07", proto_field(3, b"\x08\x02\x48\x01"), b"\x08\x05"])
    assert result.values == [{"id": "1"}, {"id": "0"}, {"id": "0", "line": {"n": 2}}, {"id": "5"}]
    assert result.code == 0
    assert "does not define in 3 values; the first is offset 0 of t-0: it has field 2 of Order" in result.err


def test_protobuf_field_of_another_type_is_a_failure(cat):
    result = cat("s.proto", ORDER, [b"\x18\x01\x08\x01"])
    assert (result.code, "does not have the type of Order.line" in result.err) == (1, True)


def test_registry_prefers_the_version_that_has_all_fields(cat):
    registry = Registry()
    registry.register("t-value", P3 + "message M { int32 a = 1; }", "PROTOBUF")
    registry.register("t-value", P3 + "message M { int32 a = 1; optional int32 b = 2; }", "PROTOBUF", id=1)
    upload_topic(cat.bucket, "_schemas", registry.records)
    result = cat("", None, [frame(1, b"\0\x08\x01\x10\x02")], "--decode")
    assert (result.values, result.err) == ([{"a": 1, "b": 2}], "")


def test_protobuf_with_a_length_prefix(cat):
    long = b"\x0a\xc8\x01" + b"a" * 200
    result = cat("s.proto:Opened", EVENTS, [b"\x04" + proto_field(1, b"a1"), b"\xcb\x01" + long, b"\0", long])
    assert (result.code, result.err) == (0, "")
    assert [value["account"] for value in result.values] == ["a1", "a" * 200, "", "a" * 200]


def test_types_come_from_neighboring_files(cat, tmp_path):
    files = {
        "money.avsc": record("pay.Money", cents="long", unit="Unit"),
        "sub.avsc": [{"type": "enum", "name": "Unit", "namespace": "pay", "symbols": ["EUR"]}, record("Tag", n="int")],
        "copy.avsc": record("pay.Money", cents="long", unit="Unit") | {"doc": "the same"},
        "broken.avsc": "Money",
    }
    for name, schema in files.items():
        (tmp_path / name).write_text(json.dumps(schema)[: -1 if name == "broken.avsc" else None])
    order = record("shop.Order", total="pay.Money", tax=["null", "pay.Money"], a="Tag", b="Tag")
    result = cat("order.avsc", order, [b"\x02\0\x02\x04\0\x06\x08"])
    total, tax = ({"cents": cents, "unit": "EUR"} for cents in (1, 2))
    assert (result.values, result.err) == ([{"total": total, "tax": tax, "a": {"n": 3}, "b": {"n": 4}}], "")
    (tmp_path / "copy.avsc").write_text(json.dumps(record("pay.Money", cents="int")))
    assert "copy.avsc, money.avsc define the type pay.Money differently" in cat("order.avsc", None, None).err


def test_undefined_type_is_named(cat):
    result = cat("s.avsc", PAYMENT, [b""])
    assert (result.code, "the type Money is not defined" in result.err, "_Tierd" in result.err) == (2, True, False)


@pytest.mark.parametrize("definitions", [[MONEY, PAYMENT], [PAYMENT, MONEY]])
def test_list_of_definitions(cat, definitions):
    payments = [{"retries": retries, "amount": {"cents": 7}} for retries in (0, 1, 3)]
    result = cat("s.avsc:Payment", definitions, [bytes([2 * item["retries"], 14]) for item in payments])
    assert (result.values, result.err) == (payments, "")
    for words in ((), ("--to-offset", "1")):
        result = cat("s.avsc", None, None, *words)
        assert (result.values[0], result.types[0]) == (payments[0], "Payment")
    assert "several readings" in cat("s.avsc", None, None).err
    assert ":TYPE with one of" in cat("s.avsc:Other", None, None).err


def test_union_of_records_has_no_note_once_its_records_have_decided(cat):
    union = [record("Opened", n="int"), record("Closed", a="int", b="int")]
    result = cat("s.avsc", union, [b"\0\x02", b"\x02\x02\x04"] * 30)
    assert (result.types, result.err) == (["Opened", "Closed"] * 30, "")


@pytest.mark.parametrize("name", ["s.avsc", "s.txt"])
def test_comments_are_ignored(cat, name):
    text = '/* licence\n" */ // "\n{"type":"record","name":"R","doc":"http://a /* b","fields":[]} // end'
    assert cat(name, text, [b""]).values == [{}]
    assert "line 3" in cat(name, text.replace('"type"', "type"), None).err


def single_object(schema, data):
    return b"\xc3\x01" + bytes.fromhex(fingerprint(to_parsing_canonical_form(schema), "CRC-64-AVRO")) + data


def test_single_object_encoding_has_its_fingerprint_checked(cat):
    day = record("Day", n={"type": "int", "logicalType": "date"})
    result = cat("s.avsc", [MONEY, day], [single_object(day, b"\x02"), single_object(MONEY, b"\x02")])
    assert (result.values, result.err) == ([{"n": "1970-01-02"}, {"cents": 1}], "")
    assert "1 value with the fingerprint of another schema" in cat("s.avsc:Money", None, None).err
    result = cat("other.avsc", CITY, None)
    assert (result.code, "in Avro's single-object encoding (" in result.err) == (1, True)


def test_glue_prefix_is_skipped(cat):
    result = cat("s.avsc", MONEY, [b"\x03\x00" + GLUE + b"\x02", b"\x03\x05" + GLUE + zlib.compress(b"\x04")])
    assert (result.code, result.values) == (0, [{"cents": 1}, {"cents": 2}])
    assert "ignored the schema registry's id in 2 values" in result.err


def container(schema, values, codec="null"):
    """fastavro needs another library than tierd's for Zstandard."""
    sync = b"s" * 16
    fastavro.writer(out := io.BytesIO(), schema, values, "null" if codec == "zstandard" else codec, 1, sync_marker=sync)
    if codec != "zstandard":
        return out.getvalue()
    header = out.getvalue().partition(sync)[0].replace(b"\x08null", b"\x12zstandard")
    blocks = (b"\x02" + to_avro("bytes", zstandard.compress(to_avro(schema, value))) for value in values)
    return sync.join([header, *blocks, b""])


def test_container_has_its_own_schema(cat):
    codecs = ("null", "deflate", "snappy", "zstandard", "bzip2", "xz")
    values = [container(MONEY, [{"cents": 1}], codec) for codec in codecs]
    values += [container("bytes", [b"a"]), container("int", [1, 2, 3]), container("int", [])]
    expected = [{"cents": 1}] * len(codecs) + [b64encode(b"a").decode(), [1, 2, 3], []]
    for result in (cat("s.avsc", CITY, values), cat("", None, None, "--decode")):
        assert (result.code, result.values) == (0, expected)
        assert "container in 2 values as an array" in result.err


def test_damaged_or_inflating_container_is_a_failure(cat, monkeypatch):
    monkeypatch.setattr(embedded_schemas, "MAX_INFLATED_BYTES", 5000)
    good = container(MONEY, [{"cents": 1}], "deflate")
    values = [good[:size] for size in range(4, len(good)) if size != good.index(good[-16:]) + 16]
    values += [container("string", ["a" * 6000], codec) for codec in ("deflate", "snappy", "zstandard", "bzip2", "xz")]
    values += [container("string", ["a" * 3000] * 2, "deflate"), good[:-1] + bytes([good[-1] ^ 1])]
    result = cat("", None, values, "--decode")
    assert (result.code, result.types) == (1, [None] * len(values))
    assert f"could not decode {len(values)} keys or values" in result.err


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("s.avsc", b"[" + b"[]," * 600 + b"[]]"),
        ("s.avsc", b"/**/" * 1001 + b'"int"'),
        ("s.proto", b"".join(b"message M%d {}" % number for number in range(300))),
        ("s.pb", FileDescriptorSet(file=[{"name": "a", "message_type": [{}] * 1001}]).SerializeToString()),
    ],
    ids=range(4),
)
def test_schema_with_too_many_tokens_is_refused(cat, tmp_path, monkeypatch, name, content):
    monkeypatch.setattr(model, "MAX_TOKENS", 1000)
    (tmp_path / name).write_bytes(content)
    result = cat(name, None, [b""])
    assert (result.code, "more than the limit of 1,000 tokens" in result.err) == (2, True)
