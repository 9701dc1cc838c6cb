"""Protobuf schemas that registries accept and protoc does not, and `Any` bodies."""

import pytest

from kit.builders.schema_records import frame, proto_field
from tierd.query.schemas.protobuf_compiler import list_imports, simplify

P3 = 'syntax = "proto3"; '
ENVELOPE = P3 + 'import "google/protobuf/any.proto"; message Envelope { string id = 1; google.protobuf.Any body = 2; }'
ROW = """syntax = "proto3";
import "validate/validate.proto";
option (my.file) = { text: "a;b}" nested { n: [1, 2] } };
extend google.protobuf.FieldOptions { Missing mine = 5000; }
service Rows { rpc Get (missing.Request) returns (Row) { option (http) = { get: "/{id}" }; } }
message Row {
  option (confluent.message_meta).doc = "x";
  int32 qty = 1 [(confluent.field_meta) = { params: [{ key: "connect.type", value: "int16" }] }];
  oneof _size { optional int32 size = 2; }
  repeated int32 list = 3 [(a) = { kind: "QUOTED" }, packed = false, (b).c = -1];
  enum State { option allow_alias = true; NEW = 0 [(confluent.enum_value_meta) = { doc: "]" }]; FRESH = 0; }
  State state = 4;
}"""


def envelope(name, body):
    return frame(1, b"\0\x0a\x01e" + proto_field(2, proto_field(1, b"x/" + name) + proto_field(2, body)))


def test_custom_options_and_synthetic_oneofs_do_not_prevent_decoding(registry, decode):
    registry.register("t-value", ROW, "PROTOBUF")
    result = decode([frame(1, b"\0\x08\x07"), frame(1, b"\0\x10\x00")])
    rest = {"list": [], "state": "NEW"}
    assert (result.values, result.lines) == ([{"qty": 7, **rest}, {"qty": 0, "size": 0, **rest}], [])


def test_comments_strings_standard_options_and_line_numbers_are_kept():
    text = '// option (a) = [\n/* import "b"; */ import public \'c\'; string s = 1 [default = "[(d) = \\"1]"];'
    assert (simplify(text), list_imports(text)) == (text, ["c"])
    assert simplify("a [(b) = {\n}, // c\n d = 1,\n(e) = 2];\nf") == "a [ // c\n d = 1]\n\n;\nf"
    with pytest.raises(ValueError, match="line 2: no ; ends"):
        simplify("\noption (a) = { b")


def test_type_of_a_missing_import_names_the_import(registry, decode):
    registry.register("t-value", P3 + 'import "gone.proto";\nmessage M { Gone gone = 1; }', "PROTOBUF")
    line = decode([frame(1, b"\0")]).lines[0]
    assert "line 2" in line
    assert line.endswith("(imports not found: gone.proto)")


def test_any_body_is_decoded_if_its_archived_type_is_certain(registry, decode):
    registry.register("t-value", ENVELOPE, "PROTOBUF")
    registry.register("paid", P3 + "package shop; message Paid { int32 n = 1; int32 old = 2; }", "PROTOBUF")
    registry.register("paid", P3 + "package shop; message Paid { int32 n = 1; int32 new = 2; }", "PROTOBUF")
    bodies = [(b"shop.Paid", b"\x08\x07"), (b"shop.Paid", b"\x10\x07"), (b"shop.Paid", b"\x18\x07"), (b"Paid", b"\1")]
    result = decode([envelope(*body) for body in (*bodies, (b"Envelope", b"\x0a\x01i"))])
    assert [value["id"] for value in result.values] == ["e"] * 5
    assert [value["body"] for value in result.values] == [
        {"@type": "x/shop.Paid", "n": 7, "new": 0},
        {"@type": "x/shop.Paid", "base64": "EAc="},
        {"@type": "x/shop.Paid", "base64": "GAc="},
        {"@type": "x/Paid", "base64": "AQ=="},
        {"@type": "x/Envelope", "id": "i"},
    ]
    assert (result.failures, len(result.lines)) == (0, 1)
    assert "left an Any body as base64 in 3 values" in result.lines[0]
    assert decode(None, url=registry.url).values[0]["body"] == {"@type": "x/shop.Paid", "base64": "CAc="}


def test_imported_any_body_with_unknown_fields_keeps_its_bytes(registry, decode):
    registry.register("t-value", ENVELOPE, "PROTOBUF")
    result = decode([envelope(b"Envelope", b"\x0a\x01i\x18\x07")])
    assert result.values[0]["body"] == {"@type": "x/Envelope", "id": "i", "base64": "CgFpGAc="}
    assert "left an Any body as base64 in 1 value" in result.lines[0]


def test_only_invalid_proto2_strings_fail(registry, decode):
    text = 'syntax = "proto2"; message M { optional string s = 1; map<string, int32> m = 2; }'
    registry.register("t-value", text, "PROTOBUF")
    payloads = [proto_field(1, b"b'x'"), proto_field(1, b"\xff"), proto_field(2, proto_field(1, b"\xff"))]
    assert decode([frame(1, b"\0" + data) for data in payloads]).values == [{"s": "b'x'", "m": {}}, None, None]


@pytest.mark.parametrize(
    ("reference", "expected"), [(".shop.M.ByIdEntry", {"k": 1}), ("ByIdEntry", [{"key": "k", "value": 1}])]
)
def test_map_whose_option_karapace_has_dropped_is_an_object(registry, decode, reference, expected):
    entry = "message ByIdEntry { string key = 1; int32 value = 2; }"
    text = f'syntax = "proto3"; package shop; message M {{ repeated {reference} by_id = 1; {entry} }}'
    data = frame(registry.register("t-value", text, "PROTOBUF"), b"\0\x0a\x05\x0a\x01k\x10\x01")
    assert decode([data]).values == [{"by_id": expected}]
