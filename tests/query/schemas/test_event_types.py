"""The schema id, type and union branches of a decoded record."""

import jmespath

from kit.builders.schema_records import frame, record, to_avro
from tierd.query.records.events import Decoded
from tierd.query.schemas import avro_format

OPENED = record("bank.Opened", account="string")
CLOSED = record("bank.Closed", account="string")


def test_events_with_the_same_json_have_their_own_types(registry, decode):
    registry.register("t-value", [OPENED, CLOSED])
    registry.register("bank.Opened", OPENED)
    registry.register("bank.Closed", CLOSED)
    messages = "message Opened { string account = 1; } message Closed { string account = 1; }"
    registry.register("t-value", f'syntax = "proto3"; package bank; {messages}', "PROTOBUF")
    registry.register("t-value", {"title": "Opened"}, "JSON")
    avro = [frame(1, b"\0\x04a1"), frame(1, b"\x02\x04a1"), frame(2, b"\x04a1"), frame(3, b"\x04a1")]
    result = decode([*avro, frame(4, b"\0\x0a\x02a1"), frame(4, b"\x02\x02\x0a\x02a1"), frame(5, b'{"account":"a1"}')])
    assert result.values == [{"account": "a1"}] * 7
    assert [item.schema_id for item in result.decoded] == [1, 1, 2, 3, 4, 4, 5]
    assert [item.type for item in result.decoded] == ["bank.Opened", "bank.Closed"] * 3 + ["Opened"]
    assert [item.branches for item in result.decoded] == [None] * 7


def test_primitives_have_their_names_and_a_guid_is_text(registry, decode):
    registry.register("t-value", ["null", "double", {"type": "array", "items": "int"}])
    registry.register("t-value", '"bytes"')
    guid = registry.schemas[-1]["guid"]
    header = ("__value_schema_id", b"\1" + bytes.fromhex(guid.replace("-", "")))
    result = decode([frame(1, b"\0"), frame(1, b"\x02" + bytes(8)), frame(1, b"\x04\0"), (None, b"x", (header,))])
    assert [item[1:3] for item in result.decoded] == [(1, "null"), (1, "double"), (1, None), (guid, "bytes")]


def test_nested_unions_of_several_records_name_their_branches(registry, decode):
    event = ["null", "bank.Opened", "bank.Closed", "Kind"]
    schema = record(
        "bank.Batch",
        kind={"type": "enum", "name": "Kind", "symbols": ["A"]},
        payload=[OPENED, CLOSED],
        single=["null", "bank.Opened", "Kind"],
        items={"type": "array", "items": record("Item", event=event)},
        by_name={"type": "map", "values": ["bank.Opened", "bank.Batch"]},
    )
    opened = ("bank.Opened", {"account": "o"})
    closed = ("bank.Closed", {"account": "c"})
    inner = {"kind": "A", "payload": opened, "single": None, "items": [], "by_name": {}}
    items = [{"event": closed}, {"event": None}, {"event": "A"}]
    outer = inner | {"payload": closed, "single": opened, "items": items, "by_name": {"a b": ("bank.Batch", inner)}}
    result = decode([frame(registry.register("t-value", schema), to_avro(schema, outer))])
    assert result.decoded[0].branches == {
        "payload": "bank.Closed",
        "items[0].event": "bank.Closed",
        'by_name."a b"': "bank.Batch",
        'by_name."a b".payload': "bank.Opened",
    }
    accounts = [jmespath.search(f"{path}.account", result.values[0]) for path in result.decoded[0].branches]
    assert accounts == ["c", "c", None, "o"]


def test_paths_of_branches_are_bounded(registry, decode, monkeypatch):
    monkeypatch.setattr(avro_format, "_MAX_PATH_CHARS", 5000)
    schema = {"type": "map", "values": {"type": "array", "items": [OPENED, CLOSED]}}
    result = decode([frame(registry.register("t-value", schema), to_avro(schema, {"k" * 1000: [{"account": ""}] * 9}))])
    assert "too large" in result.lines[0]


def test_schemas_of_one_id_that_differ_only_in_names_give_no_type(registry, decode):
    registry.register("t-value", record("A", event=[OPENED, CLOSED]), id=1)
    registry.register("t-value", record("B", event=[CLOSED, OPENED]), id=1)
    assert decode([frame(1, b"\0\x04a1")]).decoded == [Decoded(b'{"event":{"account":"a1"}}', 1, None, None)]
