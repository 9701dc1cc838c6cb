"""Size and nesting limits of files and JSON."""

import json
import os
import tracemalloc
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tierd.base.bounded_input import MAX_NESTING, LimitExceeded, check_json_nesting, parse_json, read_file
from tierd.base.errors import CorruptFile


def test_file_is_read_up_to_the_limit_exactly(tmp_path):
    path = tmp_path / "f"
    path.write_bytes(b"12345")
    assert read_file(path, 5) == b"12345"
    with pytest.raises(LimitExceeded) as raised:
        read_file(path, 4)
    assert str(raised.value) == f"{path}: larger than the limit of 4 bytes (5 bytes)"


def test_endless_device_is_refused():
    with pytest.raises(LimitExceeded, match=r"^/dev/zero: larger than the limit of 2 MiB$"):
        read_file(Path("/dev/zero"), 2 << 20)


def test_pipe_is_read_to_its_end():
    reader, writer = os.pipe()
    os.write(writer, b"abc")
    os.close(writer)
    assert read_file(Path(f"/dev/fd/{reader}"), 3) == b"abc"
    os.close(reader)


@given(st.text('"\\[]{}a'), st.integers(MAX_NESTING - 1, MAX_NESTING + 2))
def test_nesting_limit_ignores_brackets_and_escapes_in_strings(text, depth):
    value = text
    for level in range(depth):
        value = [text, value, text] if level % 2 else {text: value}
    raw = json.dumps(value).encode()
    if depth <= MAX_NESTING:
        assert parse_json(raw, "f") == value
    else:
        with pytest.raises(LimitExceeded, match=r"^f: nested deeper than the limit of 32 levels$"):
            parse_json(raw, "f")


@pytest.mark.parametrize("raw", [b"", b"{", b"\xff", b"[" * 100_000, b"9" * 100_000, "[[]]".encode("utf-16")])
def test_invalid_json_is_one_short_line(raw):
    with pytest.raises(CorruptFile, match=r"^f: .{1,200}$"):
        parse_json(raw, "f")


def test_byte_order_mark_is_skipped():
    assert parse_json(b"\xef\xbb\xbf[1]", "f") == [1]


@pytest.mark.slow
def test_nesting_check_needs_little_memory_for_many_strings_with_brackets():
    raw = b"[]" * 40 + b'"]"]' * 500_000
    tracemalloc.start()
    try:
        check_json_nesting(raw, "key")
        assert tracemalloc.get_traced_memory()[1] < 5 * len(raw)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("padding", range(3))
def test_nesting_is_counted_across_a_long_text(padding):
    start = b"[" * 20 + b'"' + b"]" * (200_000 + padding) + b'",' + b'["["],' * 50_000
    check_json_nesting(start + b"[" * 12, "key")
    with pytest.raises(LimitExceeded):
        check_json_nesting(start + b"[" * 13, "key")
