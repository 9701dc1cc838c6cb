"""Windowed keys, and data that only looks framed or has the framing of another registry."""

import pytest

from kit.builders.schema_records import frame, record

START_MS = 1_700_000_000_000
END_MS = START_MS + 60_000


def test_windowed_keys_have_their_window(registry, decode):
    registry.register("t-key", record("K", id=[record("A", n="int"), record("B", n="int")]))
    key = frame(1, b"\x02\x54")
    start = START_MS.to_bytes(8)
    end = END_MS.to_bytes(8)
    suffixes = [b"", start, start + bytes(4), end + start, start + end, (5).to_bytes(8)]
    result = decode([*((key + suffix, None) for suffix in suffixes), (None, key + start)])
    plain = {"id": {"n": 42}}
    windowed = {"key": plain, "window_start": START_MS}
    assert result.keys == [plain, windowed, windowed, windowed | {"window_end": END_MS}, None, None, None]
    assert result.decoded_keys[1][1:4] == (1, "K", {"key.id": "B"})
    assert result.failures == 3


def test_duplicates_in_a_changelog_stay_distinct(registry, decode):
    key = frame(registry.register("t-key", '"int"'), b"\x02") + START_MS.to_bytes(8) + (3).to_bytes(4)
    assert decode([(key, None)]).keys == [{"key": 1, "window_start": START_MS, "window_sequence": 3}]


def test_key_that_ends_with_a_time_is_not_windowed_if_it_decodes(registry, decode):
    registry.register("t-key", '"bytes"')
    assert decode([(frame(1, START_MS.to_bytes(8)), None)]).keys == ["AAABi8/laAA="]


@pytest.mark.parametrize(("subject", "failures"), [("Event", 1), ("t-value", 2)])
def test_long_value_is_plain_unless_the_topic_has_a_value_subject(registry, decode, subject, failures):
    registry.register("t-key", '"int"')
    registry.register(subject, '"string"')
    values = [(5).to_bytes(8), frame(2, b"\x04ab"), frame(9, b"\x06abc")]
    result = decode([(frame(1, b"\x02"), value) for value in values])
    assert (result.values, result.failures, result.undecoded) == ([None, "ab", None], failures, 2 - failures)


def test_undecoded_data_is_counted_by_its_cause(registry, decode):
    registry.register("t-value", '"int"')
    glue = b"\x03\x00" + bytes(range(16)) + b"\x02"
    apicurio = (("apicurio.value.globalId", (7).to_bytes(8)),)
    result = decode([(glue, glue), (b"k", b"\x02", apicurio), (b"", bytes(9), apicurio), (None, None), b"text"])
    assert (result.failures, result.undecoded) == (0, 7)
    assert [line.split(": ")[2] for line in result.lines] == [
        "left 2 keys and 1 value without a schema undecoded",
        "left 1 key and 1 value undecoded",
        "left 2 values undecoded",
    ]
    assert "AWS Glue" in result.lines[1]
    assert "Apicurio" in result.lines[2]
