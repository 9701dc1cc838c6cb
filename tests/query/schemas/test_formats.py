"""Decoding of each format: what confluent-kafka's serializers write, and corrupt or hostile input."""

import io
import json
from datetime import UTC, date, datetime, time
from decimal import Decimal
from random import Random
from uuid import UUID

import fastavro
import pytest
from google.protobuf import descriptor_pool, message_factory

from kit.builders.schema_records import frame, record, serialize
from tierd.query.schemas.avro_format import AvroFormat
from tierd.query.schemas.model import FormatOptions
from tierd.query.schemas.protobuf_compiler import compile_files

P3 = 'syntax = "proto3"; '


def logical(kind, name, /, **more):
    return {"type": kind, "logicalType": name, **more}


def avro_long(number):
    fastavro.schemaless_writer(out := io.BytesIO(), "long", number)
    return out.getvalue()


def message_classes(text, *names, references=()):
    pool = descriptor_pool.DescriptorPool()
    for file in compile_files(text, references):
        pool.Add(file)
    return [message_factory.GetMessageClass(pool.FindMessageTypeByName(name)) for name in names]


AVRO_FIELDS = {
    "text": ("string", 'é\n"\0', 'é\n"\0'),
    "big": ("long", -(2**63), -(2**63)),
    "flag": ("boolean", True, True),
    "raw": ("bytes", b"\xff\0", "/wA="),
    "single": ("float", 0.1, 0.1),
    "largest": ("float", 3.4028234663852886e38, 3.4028235e38),
    "odd": ({"type": "array", "items": "double"}, [float("nan"), float("-inf"), 0.5], ["NaN", "-Infinity", 0.5]),
    "choice": ({"type": "enum", "name": "E", "symbols": ["A", "B"]}, "B", "B"),
    "optional": (["null", "E"], "A", "A"),
    "pairs": ({"type": "map", "values": ["null", "int"]}, {"a": None, "b": 1}, {"a": None, "b": 1}),
    "price": (logical("bytes", "decimal", precision=40, scale=2), Decimal("-12.50"), "-12.50"),
    "wide": (logical("fixed", "decimal", name="F", size=16, precision=38), Decimal(10**37 + 1), str(10**37 + 1)),
    "id": (logical("string", "uuid"), UUID(int=7), str(UUID(int=7))),
    "day": (logical("int", "date"), date(1969, 12, 31), "1969-12-31"),
    "clock": (logical("long", "time-micros"), time(1, 2, 3, 4), "01:02:03.000004"),
    "at": (logical("long", "timestamp-millis"), datetime(2026, 1, 2, tzinfo=UTC), "2026-01-02T00:00:00.000Z"),
    "local": (logical("long", "local-timestamp-nanos"), -1, "1969-12-31T23:59:59.999999999"),
    "never": (logical("long", "timestamp-micros"), 2**63 - 1, 2**63 - 1),
    "custom": (logical("int", "unheard-of"), 3, 3),
}
AVRO_SCHEMA = record("shop.All", **{name: kind for name, (kind, _, _) in AVRO_FIELDS.items()})
AVRO_VALUE = {name: value for name, (_, value, _) in AVRO_FIELDS.items()}


def test_avro_types_become_json(registry, decode):
    result = decode(serialize(registry, "t", "AVRO", AVRO_SCHEMA, [AVRO_VALUE]))
    assert (result.values, result.lines) == ([{name: shown for name, (_, _, shown) in AVRO_FIELDS.items()}], [])


@pytest.mark.parametrize("use_url", [False, True])
def test_each_record_is_decoded_with_its_own_schema_and_references(registry, decode, use_url):
    from confluent_kafka.schema_registry import Schema, SchemaReference

    registry.register("city", record("geo.City", name="string"))
    registry.register("address", record("geo.Address", city="City"), references=[("geo.City", "city", 1)])
    registry.register("city", record("geo.City", code="int"))
    text = '{"type":"record","name":"R","fields":[{"name":"to","type":["null","geo.Address"]}]}'
    second = Schema(text, "AVRO", [SchemaReference("geo.Address", "address", 1)])
    written = [{"n": 1}, {"to": {"city": {"name": "Oslo"}}}, {"a": [1.5, "b c"]}]
    values = serialize(registry, "t", "AVRO", record("R", n="int"), written[:1])
    values += serialize(registry, "t", "AVRO", second, written[1:2])
    values += serialize(registry, "t", "JSON", {"type": "object", "title": "J"}, written[2:])
    values += serialize(registry, "t", "AVRO", '"bytes"', [b"\x09raw"])
    keys = [*serialize(registry, "t", "AVRO", '"string"', ["k"], field="key"), b"plain", None, b""]
    headers = []
    [bare] = serialize(registry, "t", "AVRO", record("R", n="int"), [{"n": 0}], headers=headers)
    records = [*zip(keys, values, strict=True), (keys[0], None), (None, bare, tuple(headers)), b"text"]
    result = decode(records, url=registry.url if use_url else None)
    assert result.values == [*written, "CXJhdw==", None, {"n": 0}, None]
    assert result.keys == ["k", None, None, None, "k", None, None]
    assert result.lines == ["note: t: left 2 keys and 1 value without a schema undecoded"]


def test_avro_schema_with_an_invalid_default_and_blocks_with_sizes_are_read(registry, decode):
    field = {"name": "a", "type": {"type": "array", "items": "int"}, "default": None}
    number = registry.register("t-value", {"type": "record", "name": "R", "fields": [field]})
    assert decode([frame(number, b"\x03\x04\x02\x04\x02\x06\x00")]).values == [{"a": [1, 2, 3]}]


def test_corrupt_and_hostile_avro_is_reported(registry, decode):
    doubling = record("N0", a="null")
    for level in range(1, 60):
        doubling = record(f"N{level}", a=doubling, b=f"N{level - 1}")
    cases = [
        ({"type": "array", "items": "null"}, avro_long(2**60) + b"\0", "too large"),
        (doubling, b"", "too large"),
        (record("L", next=["null", "L"]), b"\x02" * 200_000 + b"\0", "nested deeper"),
        (record("Endless", next="Endless"), bytes(100), "nested deeper"),
        (["null", "int"], b"\x01\x02", "invalid union index at byte 0"),
        ({"type": "enum", "name": "E", "symbols": ["A"]}, b"\x01", "invalid enum index"),
        ('"int"', b"\x02\x02", "1 unexpected byte after the value"),
        ('"int"', avro_long(2**31), "invalid int"),
        ('"long"', b"\xff" * 100, "more than 64 bits"),
        ('"boolean"', b"\x02", "invalid boolean"),
        ('"string"', avro_long(2**30), "ends early"),
        ('"string"', b"\x02\xff", "utf-8"),
        ("[" * 100_000, b"", "the schema is invalid"),
        (record("R", a="Unknown"), b"", "the schema is invalid"),
    ]
    result = decode([frame(registry.register("t-value", schema), data) for schema, data, _ in cases])
    assert (result.values, result.failures) == ([None] * len(cases), len(cases))
    for offset, (line, (_, _, cause)) in enumerate(zip(result.lines, cases, strict=False)):
        assert line.startswith(f"tierd: t-0: offset {offset}: cannot decode the value with schema id {offset + 1}: ")
        assert cause in line


def test_mutated_avro_is_refused_or_is_exactly_one_value():
    fastavro.schemaless_writer(out := io.BytesIO(), AVRO_SCHEMA, AVRO_VALUE)
    plain = fastavro.parse_schema(json.loads(fastavro.schema.to_parsing_canonical_form(AVRO_SCHEMA)))
    schema, random, accepted = AvroFormat(json.dumps(AVRO_SCHEMA), (), FormatOptions()), Random(1), 0
    for _ in range(1000):
        data, at = bytearray(out.getvalue()), random.randrange(out.tell())
        data[at : at + random.randrange(3)] = random.randbytes(random.randrange(3))
        try:
            schema.decode(bytes(data))
        except ValueError:
            continue
        fastavro.schemaless_reader(stream := io.BytesIO(data), plain)
        assert stream.tell() == len(data)
        accepted += 1
    assert 100 < accepted < 900


def test_json_keeps_its_numbers_and_must_be_valid(registry, decode):
    number = registry.register("t-value", "{}", "JSON", [("other", "missing", 1)])
    good = '{ "a b" :\n[1e999, 0.10000000000000000001, "é\\" \\\\" ] }\n'.encode()
    bad = [b"", b"NaN", b"{} {}", b'"\xff"', b'"a\nb"', b"[" * 100_000]
    result = decode([frame(number, data) for data in (good, *bad)])
    assert result.raw == ['{"a b":[1e999,0.10000000000000000001,"é\\" \\\\"]}'.encode()] + [None] * len(bad)
    assert result.failures == len(bad)


MONEY = P3 + "package pay; message Money { int64 minor_units = 1; }"
ORDER = P3 + """package shop; import "../pay/money.proto"; import "google/protobuf/timestamp.proto";
    import "google/type/date.proto"; import "confluent/meta.proto"; import "confluent/type/decimal.proto";
    message First { string name = 1; }
    message Order {
      map<string, int32> counts = 1;
      message Line { double weight = 1; bytes raw = 2; }
      pay.Money total = 2 [(confluent.field_meta) = { tags: "PII", params: [{ key: "a", value: "b" }] }];
      google.protobuf.Timestamp at = 3; google.type.Date day = 4; confluent.type.Decimal tax = 5; bool is_paid = 6;
    }"""  # fmt: skip


@pytest.mark.parametrize("as_text", [False, True])
def test_protobuf_messages_are_found_by_their_indexes(registry, decode, as_text):
    names = ("shop.First", "shop.Order", "shop.Order.Line")
    first, order, line = message_classes(ORDER, *names, references=[("../pay/money.proto", MONEY)])
    messages = [
        first(name="é"),
        order(counts={"a": 1}, total={"minor_units": 5}, at={"seconds": 1}, day={"year": 2026}, tax={"scale": 2}),
        line(weight=float("nan"), raw=b"\xff"),
    ]
    values = [serialize(registry, "t", "PROTOBUF", type(message), [message])[0] for message in messages]
    headers = []
    [bare] = serialize(registry, "t", "PROTOBUF", line, messages[2:], headers=headers)
    if as_text:
        registry.schemas, registry.records = [], []
        registry.register("money", MONEY, "PROTOBUF")
        registry.register("t-value", ORDER, "PROTOBUF", [("../pay/money.proto", "money", 1)])
        headers = [(name, b"\1" + UUID(registry.schemas[-1]["guid"]).bytes + data[17:]) for name, data in headers]
    result = decode([*values, (None, bare, tuple(headers))])
    assert result.lines == []
    assert result.values == [
        {"name": "é"},
        {
            "counts": {"a": 1},
            "total": {"minor_units": "5"},
            "at": "1970-01-01T00:00:01Z",
            "day": {"year": 2026, "month": 0, "day": 0},
            "tax": {"value": "", "precision": 0, "scale": 2},
            "is_paid": False,
        },
        *[{"weight": "NaN", "raw": "/w=="}] * 2,
    ]


def test_protobuf_maps_in_both_spellings_and_both_ways_to_count_their_entry_types(registry, decode):
    nested = "message A { int32 a = 1; } message B { int32 b = 1; } }"
    entry = "message MEntry {\n option map_entry = true;\n string key = 1; int32 value = 2; }"
    implied = registry.register("t-value", P3 + "message M { map<string, int32> m = 1; " + nested, "PROTOBUF")
    spelled = registry.register("t-value", P3 + f"message M {{ repeated .M.MEntry m = 1; {entry} {nested}", "PROTOBUF")
    inner = [b"\x04\x00" + avro_long(index) + b"\x08\x07" for index in range(3)]
    records = [frame(implied, data) for data in inner]
    result = decode([*records, frame(spelled, inner[1]), frame(spelled, b"\0\x0a\x05\x0a\x01k\x10\x01")])
    assert result.values == [{"a": 7}, None, {"b": 7}, {"a": 7}, {"m": {"k": 1}}]
    assert "fits several schemas or message types" in result.lines[0]


def test_corrupt_and_hostile_protobuf_is_reported(registry, decode):
    wide = "".join(f"int32 {'f' * 1000}{number} = {number};" for number in range(3, 200))
    text = f"message M {{ repeated M m = 1; optional string s = 2; }} message W {{ repeated W w = 1; {wide} }}"
    good = registry.register("t-value", P3 + text, "PROTOBUF")
    old = registry.register("t-value", 'syntax = "proto2"; message M { optional string s = 1; }', "PROTOBUF")
    cyclic = registry.register("c", P3 + 'import "c.proto"; message C {}', "PROTOBUF", [("c.proto", "c", 1)])
    deep = b""
    for _ in range(500):
        deep = b"\x0a" + bytes([len(deep) & 0x7F | 0x80, len(deep) >> 7]) + deep
    bad = [b"", b"\x01", b"\x02\x01", b"\x02\x08", b"\0\x12\x05a", b"\0\x10\x01", b"\0\x12\x01\xff", b"\0" + deep]
    records = [frame(cyclic, b"\0"), frame(good, b"\x02\x02" + b"\x0a\x00" * 5000), frame(old, b"\0\x0a\x01\xff")]
    result = decode([*records, *(frame(good, data) for data in bad), frame(good, b"\0")])
    assert (result.values, result.failures) == ([None] * 11 + [{"m": []}], 11)
    assert "the schema is invalid: the imports of c.proto form a cycle" in result.lines[0]
    assert "too large" in result.lines[1]
