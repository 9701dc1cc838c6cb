"""Both line formats are lossless, and safe for a terminal."""

import json
import unicodedata
from random import Random

import pytest

from kit.harnesses.record_outputs import parse_json_lines, parse_text_lines, with_position
from tierd.base.errors import UsageError
from tierd.query.export.record_formats import Encoding, Template, format_json_lines, format_text_lines
from tierd.query.records.events import Decoded
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import Record

TEXT = [*map(chr, range(0xA1)), "é", "😀", "\u202e", "\u2066", "\u2028", "\u061c", "\\N", "\\x41", "%b", "null"]
VALID = [text.encode() for text in TEXT]
INVALID = [b"\xff", b"\xc3", b"\xa9", b"\xed\xa0\x80", b"\xc0\x80", b"\x9b"]


def columns_of(records):
    columns = RecordColumns()
    for record in records:
        columns.append(record)
    return columns


def random_records(random):
    pieces = random.choice([[b"a"], VALID, VALID + INVALID, INVALID])
    null_rate = random.choice([0, 0.3, 1])

    def data():
        return b"".join(random.choices(pieces, k=random.randrange(4)))

    def field():
        return None if random.random() < null_rate else data()

    return [
        Record(
            offset,
            random.choice([-1, 0, 1_700_000_000_007, 253_402_300_799_999, 2**63 - 1, -(2**63)]),
            field(),
            field(),
            tuple((data().decode("utf-8", "surrogateescape"), field()) for _ in range(random.randrange(3))),
        )
        for offset in range(random.randint(1, 12))
    ]


def controls_in(text):
    return {c for c in text if unicodedata.category(c) in ("Cc", "Cf", "Zl")}


@pytest.mark.parametrize("encoding", Encoding)
def test_random_records_survive_both_formats(encoding):
    for seed in range(400):
        records = random_records(Random(seed))
        columns, expected = columns_of(records), with_position("t%d", 3, records)
        piped = format_json_lines("t%d", 3, columns, encoding).decode()
        shown = format_json_lines("t%d", 3, columns, encoding, for_terminal=True).decode()
        text = format_text_lines(3, columns, encoding).decode()
        assert parse_json_lines(piped, encoding) == parse_json_lines(shown, encoding) == expected, seed
        assert parse_text_lines("t%d", text, encoding) == expected, seed
        assert controls_in(shown + text) <= {"\t", "\n"}, seed


def test_only_bytes_that_are_not_utf8_become_base64_objects():
    values = [None, b"", "é".encode(), b'{"base64":"/wA="}', b"\xff\x00"]
    columns = columns_of(Record(0, 0, None, value) for value in values)
    lines = format_json_lines("t", 0, columns, Encoding.UTF8).splitlines()
    assert [json.loads(line)["value"] for line in lines] == [None, "", "é", '{"base64":"/wA="}', {"base64": "/wA="}]


def test_character_that_is_split_between_two_records_is_not_text():
    columns = columns_of([Record(0, 0, None, b"\xc3"), Record(1, 0, None, b"\xa9")])
    assert format_json_lines("t", 0, columns, Encoding.UTF8).count(b'{"base64":') == 2


def test_text_line_has_the_documented_form():
    record = Record(41, 1_782_907_200_125, b"", None, (("a=b", b"c=d"), ("n", b"\\N\t\x1b\xff")))
    line = b"0\t41\t2026-07-01T12:00:00.125Z\t\t\\N\ta\\x3db=c=d\tn=\\\\N\\t\\x1b\\xff\n"
    assert format_text_lines(0, columns_of([record]), Encoding.UTF8) == line


SAMPLE = [
    Record(0, 5, b"k", b"v\0x", (("a", b"1"), ("b", None), ("c", b""))),
    Record(1, 6, None, None),
    Record(2, 7, b"", b""),
]


def test_template_prints_what_kcat_prints():
    assert Template(r"%k|%K|%s|%S|%R|%T|%h|%%|%t%p%o\n").format("t", 0, columns_of(SAMPLE)) == (
        b"k|1|v\0x|3|\0\0\0\3|5|a=1,b=NULL,c=|%|t00\n|-1||-1|\xff\xff\xff\xff|6||%|t01\n|0||0|\0\0\0\0|7||%|t02\n"
    )
    escapes = Template(r"\x41|\x4|\x041|\x41b|\xg|\xff|\0|\\n|\q|\t\r|\%k" + "\\")
    assert escapes.format("t", 0, columns_of(SAMPLE[:1])) == b"A|\4|A|\x1b|g|\xff|\0|\\n|q|\t\r|\\k\\"


def test_template_escapes_fields_but_not_its_own_text_for_a_terminal():
    records = columns_of([Record(0, 0, b"\x1b[2J", b"\x9b\n", (("\a", b"\r"),))])
    shown = Template(r"%k\t%s\t%h\t%R\n").format("t", 0, records, for_terminal=True)
    assert shown == b"\\x1b[2J\t\\x9b\\n\t\\x07=\\r\t\\x00\\x00\\x00\\x02\n"


@pytest.mark.parametrize(("text", "token"), [("%z", "%z"), ("100%", "%"), ("%D", "%D")])
def test_unknown_token_is_refused(text, token):
    with pytest.raises(UsageError, match=f"unknown token '{token}'.*%k"):
        Template(text)


def test_decoded_fields_replace_the_bytes_in_every_format():
    records = columns_of(SAMPLE)
    decoded = {
        "keys": [None, None, Decoded(b"0", None, "int", None)],
        "values": [Decoded(b'{"a":"%d"}', 7, "R", {"a": "%d"}), None, None],
    }
    lines = map(json.loads, format_json_lines("t", 0, records, Encoding.BASE64, **decoded).splitlines())
    assert [(line["key"], line["value"]) for line in lines] == [("aw==", {"a": "%d"}), (None, None), (0, "")]
    assert b'\tk\t{"a":"%d"}\ta=1' in format_text_lines(0, records, Encoding.UTF8, **decoded)
    assert Template("%k %s %S").format_each("t", 0, records, **decoded) == [b'k {"a":"%d"} 10', b"  -1", b"0  0"]
