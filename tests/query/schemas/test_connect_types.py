"""--connect-types, with schemas as Kafka's and Confluent's converters write them."""

import json

import pytest

from kit.builders.schema_records import frame, proto_field, record, to_avro
from tierd.base.errors import UsageError

CONNECT = "org.apache.kafka.connect.data."
VARIABLE_SCALE = "io.debezium.data.VariableScaleDecimal"
TIMES = [
    ("io.debezium.time.Date", 19000, "2022-01-08"),
    ("io.debezium.time.Time", 3_723_004, "01:02:03.004"),
    ("io.debezium.time.MicroTime", 3_723_000_004, "01:02:03.000004"),
    ("io.debezium.time.MicroTime", -5, "-00:00:00.000005"),
    ("io.debezium.time.MicroTime", 86_400_000_000, "24:00:00.000000"),
    ("io.debezium.time.Date", -735_160, "-0043-03-15"),
    ("io.debezium.time.Date", 3_663_382, "+12000-01-01"),
    ("io.debezium.time.Date", -2_147_472_691, "-infinity"),
    ("io.debezium.time.Date", -2_000_000_000, -2_000_000_000),
    ("io.debezium.time.NanoTime", 4, "00:00:00.000000004"),
    ("io.debezium.time.Timestamp", 1_641_600_000_001, "2022-01-08T00:00:00.001"),
    ("io.debezium.time.MicroTimestamp", 1_641_600_000_000_001, "2022-01-08T00:00:00.000001"),
    ("io.debezium.time.MicroTimestamp", 9_223_372_036_825_200_000, "infinity"),
    ("io.debezium.time.NanoTimestamp", -1, "1969-12-31T23:59:59.999999999"),
    ("io.debezium.time.MicroDuration", 7, 7),
    (CONNECT + "Date", -1, "1969-12-31"),
    (CONNECT + "Time", 1, "00:00:00.001"),
    (CONNECT + "Timestamp", 1, "1970-01-01T00:00:00.001Z"),
]
STORED = {f"t{n}": stored for n, (_, stored, _) in enumerate(TIMES)}
SHOWN = {f"t{n}": shown for n, (_, _, shown) in enumerate(TIMES)}


def test_avro(registry, decode):
    times = {f"t{n}": ["null", {"type": "long", "connect.name": name}] for n, (name, _, _) in enumerate(TIMES)}
    variable = record("VariableScaleDecimal", scale="int", value="bytes") | {"namespace": "io.debezium.data"}
    legacy = {"type": "bytes", "connect.name": CONNECT + "Decimal", "connect.parameters": {"scale": "-2"}}
    schema = record("Row", price=variable, again=["null", VARIABLE_SCALE], hundreds=legacy, **times)
    decimals = {"price": {"scale": 2, "value": b"\x04\xe2"}, "again": {"scale": 1, "value": b"\xff"}, "hundreds": b"\7"}
    data = frame(registry.register("t-value", schema), to_avro(schema, decimals | STORED))
    assert decode([data], connect_types=True).values == [{"price": "12.50", "again": "-0.1", "hundreds": "700"} | SHOWN]
    released = {"price": {"scale": 2, "value": "BOI="}, "again": {"scale": 1, "value": "/w=="}, "hundreds": "Bw=="}
    assert decode(None).values == [released | STORED]


def test_protobuf(registry, decode):
    text = """syntax = "proto3"; package db.shop;
        import "confluent/type/decimal.proto"; import "google/type/date.proto"; import "google/type/timeofday.proto";
        message Value {
          confluent.type.Decimal price = 1 [(confluent.field_meta) = { params: [{ value: "2", key: "scale" }] }];
          repeated VariableScaleDecimal rates = 2; repeated google.type.Date days = 3; google.type.TimeOfDay at = 4;
          message VariableScaleDecimal { int32 scale = 1; bytes value = 2; }
        }"""
    fields = [
        (1, b"\x0a\x02\x04\xe2\x10\x04\x18\x02"),
        (2, b"\x08\x02\x12\x02\x04\xe2"),
        (2, b"\x08\xff\xff\x7f\x12\x01\x01"),
        (3, b"\x08\xe6\x0f\x10\x01\x18\x08"),
        (3, b"\x08\xe6\x0f"),
        (4, b"\x08\x01\x20\xc0\x84\x3d"),
    ]
    data = frame(registry.register("t-value", text, "PROTOBUF"), b"\0" + b"".join(proto_field(*f) for f in fields))
    assert decode([data], connect_types=True).values[0] == {
        "price": "12.50",
        "rates": ["12.50", {"scale": 2_097_151, "value": "AQ=="}],
        "days": ["2022-01-08", {"year": 2022, "month": 0, "day": 0}],
        "at": "01:00:00.001",
    }
    assert decode(None).values[0]["price"] == {"value": "BOI=", "precision": 4, "scale": 2}


def test_json_schema_converts_only_these_types_and_keeps_other_text(registry, decode):
    decimal = {"title": CONNECT + "Decimal", "connect.type": "bytes", "connect.parameters": {"scale": "2"}}
    day = {"oneOf": [{"type": "null"}, {"type": "integer", "title": "io.debezium.time.Date"}]}
    properties = {
        "prices": {"type": "array", "items": decimal},
        "rate": {"type": "object", "title": VARIABLE_SCALE},
        "days": {"type": "object", "connect.type": "map", "additionalProperties": day},
    }
    registry.register("t-value", {"properties": properties}, "JSON")
    rest = b'"other":[1e999,{"a":"}"}],"":{}}'
    stored = b'{"prices":["BOI=",1.10,"?"],"rate":{"scale":2,"value":"BOI="},"days":{"a":19000,"b":null,"c":true},'
    shown = b'{"prices":["12.50",1.10,"?"],"rate":"12.50","days":{"a":"2022-01-08","b":null,"c":true},'
    assert decode([frame(1, stored + rest)], connect_types=True).raw == [shown + rest]
    assert decode(None).raw == [stored + rest]


DAY = {"type": "int32", "name": "io.debezium.time.Date"}
DECIMAL = {"type": "bytes", "name": CONNECT + "Decimal", "parameters": {"scale": "2"}}


def envelope(schema, payload, **options):
    return json.dumps({"schema": schema, "payload": payload}, **{"separators": (",", ":")} | options).encode()


def test_json_converter_needs_no_registry(decode):
    fields = {
        "amounts": {"type": "array", "items": DECIMAL},
        "by_name": {"type": "map", "keys": {"type": "string"}, "values": DAY},
        "by_day": {"type": "map", "keys": DAY, "values": DECIMAL},
        "text": {"type": "string", "default": {"a": 1, "payload": 2}},
        "n": {"type": "int64"},
    }
    schema = {"type": "struct", "name": "db.Row", "fields": [kind | {"field": name} for name, kind in fields.items()]}
    stored = {"amounts": ["BOI=", 1.5, 7, None], "by_name": {"a": 19000}, "by_day": [[0, "BOI="]], "n": 2**63 - 1}
    shown = stored | {"amounts": ["12.50", "1.5", "7", None], "by_name": {"a": "2022-01-08"}}
    shown["by_day"] = [["1970-01-01", "12.50"]]
    values = [envelope(schema, stored), envelope(schema, stored, indent=1, sort_keys=True), envelope(None, 19000)]
    result = decode([(envelope(DAY, 19000), value) for value in values], connect_types=True)
    assert result.values == [{"schema": schema, "payload": shown}] * 2 + [{"schema": None, "payload": 19000}]
    assert (result.keys[0]["payload"], result.decoded[0].type, result.lines) == ("2022-01-08", "db.Row", [])


def test_other_json_is_no_envelope(registry, decode):
    registry.register("other", '"int"')
    others = [envelope("v1", 1), envelope({}, 1), envelope(DAY, 1)[:-1] + b',"more":2}', envelope(DAY, 1)[:-1] + b",}"]
    result = decode([envelope(DAY, 1), *others], connect_types=True)
    assert (result.values[1:], result.undecoded, result.failures) == ([None] * 4, 4, 0)
    assert "--connect-types converts their types" in decode(None).lines[1]


def test_registry_framing_still_needs_the_schemas(decode):
    with pytest.raises(UsageError, match=r"has no topic '_schemas'.*; pass --schema-registry URL"):
        decode([frame(1, b"\x02")], connect_types=True)


def test_schema_id_after_json_records_is_a_failure_with_advice(decode):
    result = decode([envelope(DAY, 1), frame(1, b"\x02")], connect_types=True)
    assert result.failures == 1
    assert "lacks the topic _schemas (pass --schema-registry URL" in result.lines[0]


def test_decode_alone_advises_connect_types(decode):
    with pytest.raises(UsageError, match="pass --connect-types"):
        decode([envelope(DAY, 1)])


def test_failed_conversions_are_counted(decode):
    failing = [envelope(DECIMAL, "!!"), envelope(DECIMAL | {"parameters": {}}, "BOI="), envelope(DAY, -2_000_000_000)]
    failing.append(envelope({"type": "int64", "name": "io.debezium.time.PicoTime"}, 1))
    [line] = decode([envelope(DAY, None), *failing, envelope(DAY, 1)], connect_types=True).lines
    assert "could not convert a decimal, date or time in 4 values" in line
    assert "offset 1 of t-0: it has an unexpected org.apache.kafka.connect.data.Decimal" in line
