"""`--where` in `tierd cat` and `tierd export`: what it sees, what it refuses, and what it reports."""

import json
from functools import partial
from random import Random

import duckdb
import pytest

from kit.builders.plugin_bucket import PartitionBuilder
from kit.builders.schema_records import Registry, frame, proto_field, record, to_avro, upload_topic
from kit.harnesses.cli import tierd
from kit.harnesses.record_outputs import upload
from kit.harnesses.records import T0_MS, fill_randomly

RECORDS = [
    (b"42", b'{"status":"FAILED","total":150,"paid":false,"items":[{"sku":"A"}]}', (("source", b"web"),)),
    (b'{"id":7}', b'\xef\xbb\xbf {"status": "OK", "total": 99.5, "paid": true, "id": "7"}\r\n'),
    (b'"quoted"', None),
    (b"\xff", b'{"status":"F\\u0041ILED","total":0,"items":[]}', (("source", b"\xff"), ("empty", None))),
    (None, b"[1, 2]"),
]


@pytest.fixture
def bucket(tmp_path):
    (tmp_path / "bucket").mkdir()
    return tmp_path / "bucket"


@pytest.fixture
def cat(capsys, bucket):
    return partial(tierd, capsys, "cat", "t", f"--remote=file:{bucket}", "-f", "%o ")


@pytest.fixture
def export(capsys, bucket, tmp_path):
    return partial(tierd, capsys, "export", "t", f"--remote=file:{bucket}", "--to", tmp_path / "out", "--json")


@pytest.mark.parametrize(
    ("expression", "offsets"),
    [
        ("value.status == 'FAILED'", "0 3"),
        ("@.value.status == 'FAILED'", "0 3"),
        ("value | status == 'FAILED'", "0 3"),
        ("value.total > `99` && value.paid == `false`", "0"),
        ("value.total", "0 1 3"),  # zero is true, and an empty array is false
        ("value.items", "0"),
        ("value.total && !(value.paid)", "0 3"),
        ("(value.id || value.status || 'none') == 'none'", "2 4"),
        ("value.items[?sku == 'A']", "0"),
        ("value[0:1] == `[1]`", "4"),
        ("value == `null`", "2"),
        ("value != null && value.paid == null", "3 4"),
        ("offset < `3` && key == '42'", "0"),
        ("offset < `3` && key == `42`", "0"),
        ("offset < `3` && key == 'quoted'", "2"),
        ("key == `null`", "4"),
        ("key.base64 == '/w=='", "3"),
        ("offset == `1` && key.id == `7`", "1"),
        ("headers[?key == 'source' && value == 'web']", "0"),
        ("headers[?value.base64 == '/w==']", "3"),
        (f"topic == 't' && partition == `0` && timestamp == `{T0_MS}` && offset >= `3`", "3 4"),
        ("offset < `3` && contains(to_string(@), 'quoted')", "2"),
    ],
)
def test_expression_sees_the_fields_of_cat_json(cat, bucket, expression, offsets):
    upload_topic(bucket, "t", RECORDS)
    result = cat("--where", expression)
    assert (result.code, result.out.strip()) == (0, offsets)
    assert "--where" not in result.err


@pytest.mark.parametrize(
    ("expression", "message"),
    [
        ("", "it is empty"),
        ("value.status = 'x'", "syntax error at character 14"),
        ("value.total > 100", "syntax error at character 15"),
        ("value.total > ", "backslash before each backtick"),
        ("status == 'x'", "write value.status for a field"),
        ("vaule.status", "did you mean value?"),
        ('value.status == "FAILED"', "or 'FAILED' for text"),
        ("value.items[?paid == true]", "write `true`"),
        ("!value.paid", "as in !(value.paid)"),
        ("headers.source == 'web'", "write headers[?key == 'source'"),
        ("value.status == 'OK' || 'FAILED'", "'FAILED' alone is always true"),
        ("timestamp > '2026-01-01'", "use --since and --until"),
        ("'3' == offset", "offset is a number"),
        ("value.a && lower(key)", "there is no function lower()"),
        ("contains(key)", "takes 2 arguments, not 1"),
        ("value_type == 'a'", "needs --decode"),
        ("(" * 5000 + "key" + ")" * 5000, "nested too deeply"),
        ("\x1b[2J", "\\x1b[2J"),
    ],
    ids=lambda text: text[:30],
)
def test_wrong_expression_is_refused_before_the_bucket_is_opened(capsys, tmp_path, expression, message):
    result = tierd(capsys, "cat", "t", f"--remote=file:{tmp_path / 'absent'}", "--where", expression)
    assert (result.code, result.out) == (2, "")
    assert message in result.err


@pytest.mark.parametrize("words", [(), ("--order", "time"), ("--last", "9")])
def test_records_that_cannot_be_evaluated_are_counted_once(cat, bucket, words):
    values = [b'{"n":5}', b'{"n":5', frame(1, b"\x0a"), b"\xff", b'{"n":"5"}', b"[" * 100_000, b'{"n":7}', None]
    upload_topic(bucket, "t", [(None, value) for value in values])
    result = cat("--where", "value.n > `1`", *words)
    assert (result.code, result.out) == (1, "0 6 ")
    assert "4 records are left out, because --where cannot be evaluated; the first is offset 1 of t-0" in result.err
    assert "1 record is left out, because --where cannot be evaluated; the first is offset 4 of t-0" in result.err


def test_only_a_field_that_is_reached_must_be_json(cat, bucket):
    upload_topic(bucket, "t", [(b"a", frame(1, b"")), (b"b", frame(1, b""))])
    result = cat("--where", "key == 'a' || value.n != `1`")
    assert result.out == "0 "
    assert "1 record is left out" in result.err
    assert "need --decode" in result.err


@pytest.mark.parametrize(
    ("wrong", "note", "right"),
    [
        (
            "value.id == `42`",
            "compared text with a number, and the two sides never had the same type",
            "to_number(value.id) == `42`",
        ),
        ("value.paid == `True`", "compared a boolean with text", "value.paid == `true`"),
        ("value.id > '5'", "compared numbers or booleans as text", "to_number(value.id) > `5`"),
        ("value.items[*].sku == 'A'", "use contains(ARRAY, VALUE)", "contains(value.items[*].sku, 'A')"),
        ("value.items[*].n > `1`", "compared an array with a number", "value.items[?n > `1`]"),
        ('value.items[?sku == "A"]', "no field A in any record", "value.items[?sku == 'A']"),
        ("value.payd", "no field payd in any record", "value.paid"),
        ("contains(key, 'FAILED')", "need --decode", "key != `null`"),
    ],
)
def test_mistake_that_only_the_records_show_is_noted(cat, bucket, wrong, note, right):
    upload_topic(bucket, "t", [(frame(1, b"\x02"), b'{"id":"42","paid":true,"items":[{"sku":"A","n":2}]}')])
    result = cat("--where", wrong)
    assert (result.code, result.out) == (0, "")
    assert note in result.err
    result = cat("--where", right)
    assert result.out == "0 "
    assert "--where" not in result.err


def test_text_null_is_no_tombstone(cat, bucket):
    upload_topic(bucket, "t", [(None, b"null"), (None, None)])
    assert cat("--where", "value == `null`").out == "1 "


def test_decoded_keys_match_whatever_their_schema_id(cat, bucket):
    registry = Registry()
    registry.register("t-key", record("K", id="int"))
    registry.register("t-key", record("K", id="int") | {"doc": "again"})
    registry.register("t-value", record("V", state={"type": "enum", "name": "S", "symbols": ["OK", "FAILED"]}))
    upload_topic(bucket, "_schemas", registry.records)
    upload_topic(bucket, "t", [(frame(1 + n // 3, b"\x54"), frame(3, bytes([n % 2 * 2]))) for n in range(6)])
    search = partial(cat, "--decode", "--where")
    assert search("key.id == `42`").out == "0 1 2 3 4 5 "
    assert search("key.id == `42`", "--last", "1").out == "5 "
    assert search("value.state == 'FAILED'").out == "1 3 5 "
    assert search("key_schema_id == `2` && value_type == 'V'").out == "3 4 5 "
    assert cat("--latest-per-key").out == "2 5 "
    assert cat("--latest-per-key", "--decode").out == "5 "


def test_search_in_avro_fails_without_decoding(cat, bucket):
    upload_topic(bucket, "t", [(None, frame(1, b"\x02"))])
    result = cat("--where", "value.n == `1`")
    assert (result.code, result.out) == (1, "")
    assert "Avro and Protobuf need --decode" in result.err


def test_condition_excludes_records_for_which_a_function_would_fail(cat, bucket):
    upload_topic(bucket, "t", [(None, b"{}"), (None, None), (None, b'{"tags":["gift"]}')])
    assert cat("--where", "contains(value.tags, 'gift')").code == 1
    result = cat("--where", "value.tags && contains(value.tags, 'gift')")
    assert (result.code, result.out) == (0, "2 ")


def test_undecodable_record_fails_the_search_and_its_later_runs(export, bucket):
    registry = Registry()
    registry.register("t-value", record("V", n="int"))
    upload_topic(bucket, "_schemas", registry.records)
    upload_topic(bucket, "t", [(b"k", frame(1, b"\x02")), (b"k", frame(2, b"\x02")), (b"k", b"text")])
    words = ("--format", "jsonl", "--decode", "--where", "value.n == `1`")
    first = export(*words)
    second = export(*words)
    counts = {"records": 1, "undecodable": 1, "without_schema": 1, "unevaluated": 2}
    assert (first.code, second.code) == (1, 1)
    assert counts.items() <= json.loads(first.out).items()
    assert counts.items() <= json.loads(second.out)["total"].items()
    assert "earlier runs" not in first.err
    assert "earlier runs of the export of t could not decode 1 key or value, and found no schema" in second.err
    assert "--where value.n == `1`, not --where key" in export(*words[:-1], "key").out


def test_field_of_an_undecoded_any_body_is_not_taken_for_null(cat, bucket):
    text = 'syntax = "proto3"; import "google/protobuf/any.proto"; message E { google.protobuf.Any body = 1; }'
    registry = Registry()
    registry.register("t-value", text, "PROTOBUF")
    upload_topic(bucket, "_schemas", registry.records)
    body = proto_field(1, b"x/Paid") + proto_field(2, b"\x08\x07")
    upload_topic(bucket, "t", [(None, frame(1, b"\0" + proto_field(1, body)))])
    assert "the body of type x/Paid is not decoded" in cat("--decode", "--where", "value.body.n == `7`").err
    assert cat("--decode", "--where", "value.body.\"@type\" == 'x/Paid'").out == "0 "


def test_filter_combines_with_transactions_limits_and_all_codecs(cat, bucket):
    log = PartitionBuilder("t")
    _, committed, _ = fill_randomly(log, Random(3), 60)
    upload(bucket, log, (0, log.end))
    expected = [str(item.offset) for item in committed if item.key == b"k1" and item.value is not None]
    words = ("--where", "key == 'k1' && value != `null`")
    assert cat(*words).out.split() == expected
    assert cat(*words, "--limit", "3").out.split() == expected[:3]


def test_results_equal_those_of_duckdb_on_an_export(cat, export, bucket, tmp_path):
    random = Random(1)
    choices = {"state": ["OK", "FAILED", "é"], "total": [0, 12.5, 100, 2**40], "user": [{"city": "Oslo"}, {}, None]}
    rows = [{name: random.choice(choices[name]) for name in random.sample(list(choices), 2)} for _ in range(60)]
    upload_topic(bucket, "t", [(b"k", json.dumps(row).encode()) for row in rows] + [(b"k", None)])
    assert export("--format", "parquet", "--text").code == 0
    for expression, condition in {
        "value.state == 'é'": "(value->>'state') = 'é'",
        "value.total > `12.5` || value.user.city == 'Oslo'": (
            "(value->>'total')::DOUBLE > 12.5 OR (value->>'$.user.city') = 'Oslo'"
        ),
        "value.state != 'OK'": "(value->>'state') IS DISTINCT FROM 'OK'",
    }.items():
        with duckdb.connect() as database:
            query = f"SELECT \"offset\" FROM '{tmp_path}/out/*.parquet' WHERE {condition} ORDER BY 1"
            expected = [str(offset) for (offset,) in database.sql(query).fetchall()]
        assert 0 < len(expected) < len(rows)
        assert cat("--where", expression).out.split() == expected


def test_times_compare_as_instants(cat, bucket):
    registry = Registry()
    schema = record("V", at={"type": "long", "logicalType": "timestamp-millis"})
    registry.register("t-value", schema)
    upload_topic(bucket, "_schemas", registry.records)
    times = (1_767_225_600_000 + delay_ms for delay_ms in (0, 500, 3_600_000))
    upload_topic(bucket, "t", [(None, frame(1, to_avro(schema, {"at": at}))) for at in times])
    for expression, offsets in {
        "value.at >= '2026-01-01T00:00:00Z'": "0 1 2 ",
        "value.at >= '2026-01-01T01:00:00+01:00'": "0 1 2 ",
        "value.at == '2026-01-01T00:00:00Z'": "0 ",
        "value.at > '2026-01-01'": "1 2 ",
    }.items():
        result = cat("--decode", "--where", expression)
        assert (result.out, "--where" in result.err) == (offsets, False)


@pytest.mark.parametrize("words", [(), ("--last", "9")])
def test_doubt_is_counted_once_and_is_in_the_json(cat, export, bucket, words):
    upload_topic(bucket, "t", [(None, b'{"a":"BOI=","b":true}')] * 3)
    where = ("--where", "to_number(value.a) > `10` || value.b")
    assert "failed to convert a value to a number (3 times, first in to_number('BOI='))" in cat(*where, *words).err
    notes = json.loads(export("--format", "jsonl", *where).out)["not_covered"]
    assert "doubtful_expression" in [note["kind"] for note in notes]


def test_expression_that_doubles_its_result_stops_the_command(cat, bucket):
    upload_topic(bucket, "t", [(None, b"{}")] * 1000)
    result = cat("--where", "[value]" + " | [@,@][]" * 32)
    assert (result.code, result.out) == (2, "")
    assert "exceed the limit of 1,000,000 values and characters" in result.err


@pytest.mark.parametrize(("expression", "is_doubtful"), [("value.a == `1`", True), ("value.a == 'x'", False)])
def test_repeated_export_repeats_its_doubt(export, bucket, expression, is_doubtful):
    upload_topic(bucket, "t", [(None, b'{"a":"x"}')] * 3)
    for _ in range(3):
        notes = json.loads(export("--format", "jsonl", "--where", expression).out)["not_covered"]
        assert [note["kind"] for note in notes].count("doubtful_expression") == is_doubtful


@pytest.mark.parametrize(
    "expression", ["to_number(value.a) > `1`", "value.n == '2022-01-08'", "value.n > '2022-01-08'"]
)
def test_connect_types_is_advised_only_if_it_is_absent(cat, bucket, expression):
    upload_topic(bucket, "t", [(None, b'{"a":"BOI=","n":19000}')])
    assert "--connect-types converts" in cat("--where", expression).err
    given = cat("--connect-types", "--where", expression).err
    assert "--connect-types converts" not in given
    assert "only in records that have a schema" in given
