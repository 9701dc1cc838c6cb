"""Formats blocks of records as lines of JSON, as tab-separated text, or by a template (docs/read/reading.md). No I/O.

The first two are lossless: the bytes of every key, value and header can be recovered, and null differs from empty.
`line_writer` formats packed records, unless they have decoded fields.
"""

import json
import re
from binascii import b2a_base64
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime, timedelta
from enum import StrEnum
from functools import lru_cache
from itertools import chain, repeat
from json.encoder import encode_basestring
from typing import NamedTuple

from tierd.base.errors import UsageError
from tierd.query.export.line_writer import IS_FAST, Style, write_lines
from tierd.query.records.events import SCHEMA_FIELDS, Decoded
from tierd.query.records.packed_records import PackedRecords
from tierd.storage.format.record_columns import Headers, RecordColumns

DecodedColumn = Sequence[Decoded | None] | None
"""For each record, what replaces its key or value, or None."""

_NON_C0_CONTROLS = "\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069"
"""DEL, C1, the line and paragraph separators, and the characters that change the direction of text."""
_JSON_CONTROLS = re.compile(f"[{_NON_C0_CONTROLS}]")
_JSON_ESCAPES = {bytes([code]): encode_basestring(chr(code))[1:-1].encode() for code in (*b'\\"', *range(0x20))}
"""The backslash comes first, because the other escapes contain one."""
_JSON_PLAIN = bytes(code for code in range(0x100) if bytes([code]) not in _JSON_ESCAPES)
_TEXT_ESCAPED = re.compile(f"[\\\\\x00-\x1f{_NON_C0_CONTROLS}\udc80-\udcff]")
_SHORT_ESCAPES = {"\\": "\\\\", "\t": "\\t", "\n": "\\n", "\r": "\\r"}
_TEXT_NULL = "\\N"
_EPOCH = datetime(1970, 1, 1)
_YEAR_10000_MS = 253_402_300_800_000
_JSON_LITERALS = (b',"timestamp":', b',"key":', b',"value":', b',"headers":[', b"]}\n")
_SCHEMA_TEMPLATES = {
    field: "".join(f',"{field}_{name}":%b' for name in SCHEMA_FIELDS).encode() for field in ("key", "value")
}
_TEMPLATE_LETTERS = "tpoTkKsSRh%"
_TEMPLATE_ESCAPE = re.compile(rb"\\(?:x([0-9a-fA-F]+)|(0[0-7]*)|([0-9]{1,9})|x?(.))", re.DOTALL)


class Encoding(StrEnum):
    """How keys, values and header values are written."""

    UTF8 = "utf8"
    BASE64 = "base64"


def format_json_lines(
    topic: str,
    partition: int,
    records: RecordColumns,
    encoding: Encoding,
    *,
    for_terminal: bool = False,
    keys: DecodedColumn = None,
    values: DecodedColumn = None,
    has_types: bool = True,
) -> bytes:
    """Return one JSON object per record. With UTF8, bytes that are not valid UTF-8 become {"base64": "..."}.

    With decoded *keys* and *values*, each object ends with their SCHEMA_FIELDS, unless *has_types* is false.
    """
    start = b'{"topic":%b,"partition":%d,"offset":' % (_json_text(topic.encode()), partition)
    if IS_FAST and isinstance(records, PackedRecords) and keys is None and values is None:
        style = Style.JSON_BASE64 if encoding is Encoding.BASE64 else Style.JSON
        lines = write_lines(records, (start, *_JSON_LITERALS), "oTksh", style)
    else:
        lines = _json_lines(start, records, encoding, keys, values)
    if has_types and keys is not None and values is not None:
        lines = _add_schema_fields(lines, keys, values)
    if for_terminal:
        return _JSON_CONTROLS.sub(lambda match: f"\\u{ord(match[0]):04x}", lines.decode()).encode()
    return lines


def _json_lines(start: bytes, records: RecordColumns, encoding: Encoding, *decoded: DecodedColumn) -> bytes:
    keys, values = map(_json_column, (records.keys, records.values), repeat(encoding), decoded)
    field = _json_base64 if encoding is Encoding.BASE64 else _json_text
    distinct = {pairs: _json_headers(pairs, field) for pairs in set(records.headers)}
    headers = [distinct[pairs] for pairs in records.headers]
    formats = b"%d", b"%d", keys.format, values.format, b"%b"
    line = start.replace(b"%", b"%%") + b"".join(chain(*zip(formats, _JSON_LITERALS, strict=True)))
    rows = zip(records.offsets, records.timestamps, keys.items, values.items, headers, strict=True)
    return b"".join([line % row for row in rows])


def _add_schema_fields(lines: bytes, keys: Sequence[Decoded | None], values: Sequence[Decoded | None]) -> bytes:
    rows = zip(lines.split(b"}\n")[:-1], _schema_fields("key", keys), _schema_fields("value", values), strict=True)
    return b"".join([b"%b%b%b}\n" % row for row in rows])


def _schema_fields(field: str, column: Sequence[Decoded | None]) -> list[bytes]:
    template = _SCHEMA_TEMPLATES[field]
    absent = template % (b"null", b"null", b"null")
    return [
        template % (_json_scalar(item.schema_id), _json_scalar(item.type), (format_branches(item) or "null").encode())
        if item
        else absent
        for item in column
    ]


@lru_cache(maxsize=256)
def _json_scalar(value: int | str | None) -> bytes:
    return json.dumps(value).encode()


def format_branches(item: Decoded) -> str | None:
    """Return the branches as JSON text, or None if there are none."""
    return json.dumps(item.branches, separators=(",", ":")) if item.branches else None


class _JsonColumn(NamedTuple):
    format: bytes
    """Turns an item into a JSON value."""
    items: list[bytes]


def _json_column(column: list[bytes | None], encoding: Encoding, decoded: DecodedColumn) -> _JsonColumn:
    if decoded is not None:
        field = _json_base64 if encoding is Encoding.BASE64 else _json_text
        pairs = zip(decoded, column, strict=True)
        return _JsonColumn(b"%b", [item.json if item else field(data) for item, data in pairs])
    present = [data for data in column if data is not None]
    if encoding is Encoding.BASE64:
        strings = [b2a_base64(data, newline=False) for data in present]
    elif (escaped := _escape_json_strings(present)) is not None:
        strings = escaped
    else:
        return _JsonColumn(b"%b", list(map(_json_text, column)))
    if len(strings) == len(column):
        return _JsonColumn(b'"%b"', strings)
    remaining = iter(strings)
    return _JsonColumn(b"%b", [b"null" if data is None else b'"%b"' % next(remaining) for data in column])


def _escape_json_strings(strings: list[bytes]) -> list[bytes] | None:
    """Return the contents of the JSON strings, or None if any item is not UTF-8.

    Replacing only the characters that occur in the column is several times faster than the json module.
    """
    joined = b" ".join(strings)
    if not joined.isascii():
        try:
            joined.decode()
        except UnicodeDecodeError:
            return None
    special = joined.translate(None, _JSON_PLAIN)
    for character, escape in _JSON_ESCAPES.items():
        if character in special:
            strings = [data.replace(character, escape) for data in strings]
    return strings


def _json_text(data: bytes | None) -> bytes:
    try:
        return b"null" if data is None else encode_basestring(data.decode()).encode()
    except UnicodeDecodeError:
        return b'{"base64":%b}' % _json_base64(data)


def _json_base64(data: bytes | None) -> bytes:
    return b"null" if data is None else b'"%b"' % b2a_base64(data, newline=False)


def _json_headers(headers: Headers, field: Callable[[bytes | None], bytes]) -> bytes:
    return b",".join([b'{"key":%b,"value":%b}' % (_json_name(name), field(data)) for name, data in headers])


def _json_name(name: str) -> bytes:
    return encode_basestring(name).encode() if name.isascii() else _json_text(name_bytes(name))


def name_bytes(name: str) -> bytes:
    """Return the stored bytes of a header name."""
    return name.encode("utf-8", "surrogateescape")


def format_text_lines(
    partition: int,
    records: RecordColumns,
    encoding: Encoding,
    *,
    keys: DecodedColumn = None,
    values: DecodedColumn = None,
) -> bytes:
    """Return one line per record: partition, offset, time, key, value and each header, separated by tabs."""
    if IS_FAST and isinstance(records, PackedRecords) and keys is None and values is None:
        style = Style.TEXT_BASE64 if encoding is Encoding.BASE64 else Style.TEXT
        return write_lines(records, (b"%d\t" % partition, b"\t", b"\t", b"\t", b"", b"\n"), "oDksh", style)
    field = _text_base64 if encoding is Encoding.BASE64 else _text_field
    headers = [_text_headers(pairs, field) if pairs else "" for pairs in records.headers]
    fields = _text_column(records.keys, field, keys), _text_column(records.values, field, values)
    rows = zip(records.offsets, map(_text_time, records.timestamps), *fields, headers, strict=True)
    return "".join(
        [f"{partition}\t{offset}\t{time}\t{key}\t{value}{pairs}\n" for offset, time, key, value, pairs in rows]
    ).encode()


def _text_column(
    column: list[bytes | None], field: Callable[[bytes | None], str], decoded: DecodedColumn
) -> Iterable[str]:
    if decoded is None:
        return map(field, column)
    return [_text_field(item.json) if item else field(data) for item, data in zip(decoded, column, strict=True)]


def _text_field(data: bytes | None) -> str:
    return _TEXT_NULL if data is None else _escape_text(data.decode("utf-8", "surrogateescape"))


def _text_base64(data: bytes | None) -> str:
    return _TEXT_NULL if data is None else b2a_base64(data, newline=False).decode()


def _text_headers(headers: Headers, field: Callable[[bytes | None], str]) -> str:
    return "".join(["\t" + _escape_text(name).replace("=", "\\x3d") + "=" + field(value) for name, value in headers])


def _escape_text(text: str) -> str:
    if text.isprintable():
        return text.replace("\\", "\\\\")
    return _TEXT_ESCAPED.sub(lambda match: _escape_character(match[0]), text)


@lru_cache(maxsize=512)
def _escape_character(character: str) -> str:
    return _SHORT_ESCAPES.get(character) or "".join(f"\\x{byte:02x}" for byte in name_bytes(character))


def _text_time(time_ms: int) -> str:
    if not 0 <= time_ms < _YEAR_10000_MS:
        return str(time_ms)
    return f"{_text_second(time_ms // 1000)}.{time_ms % 1000:03}Z"


@lru_cache(maxsize=1024)
def _text_second(time_s: int) -> str:
    return (_EPOCH + timedelta(seconds=time_s)).isoformat()


class Template:
    """The format string of `cat -f`, with the tokens and backslash escapes of kcat."""

    def __init__(self, text: str) -> None:
        """Raises UsageError for an unknown token."""
        parts = re.split("%(.?)", text, flags=re.DOTALL)
        self._tokens = parts[1::2]
        for token in self._tokens:
            if not token or token not in _TEMPLATE_LETTERS:
                known = " ".join(f"%{token}" for token in _TEMPLATE_LETTERS)
                raise UsageError(f"unknown token {'%' + token!r} in the format; the tokens are {known}")
        self._literals = [_TEMPLATE_ESCAPE.sub(_unescape, name_bytes(part)) for part in parts[::2]]

    def format(
        self,
        topic: str,
        partition: int,
        records: RecordColumns,
        *,
        for_terminal: bool = False,
        keys: DecodedColumn = None,
        values: DecodedColumn = None,
    ) -> bytes:
        """Fields are raw bytes, and null is empty. For a terminal, they are escaped as in the text format."""
        if IS_FAST and isinstance(records, PackedRecords) and not for_terminal and keys is None and values is None:
            return write_lines(records, *self._fill_in(topic, partition), Style.RAW)
        return b"".join(
            self.format_each(topic, partition, records, for_terminal=for_terminal, keys=keys, values=values)
        )

    def format_each(
        self,
        topic: str,
        partition: int,
        records: RecordColumns,
        *,
        for_terminal: bool = False,
        keys: DecodedColumn = None,
        values: DecodedColumn = None,
    ) -> list[bytes]:
        """Return the result of `format` for each record."""
        literals, letters = self._fill_in(topic, partition)
        columns = [_template_column(letter, records, keys if letter in "kK" else values) for letter in letters]
        if for_terminal:
            columns = [[_text_field(data).encode() for data in column] for column in columns]
        line = b"%b".join(literal.replace(b"%", b"%%") for literal in literals)
        return [line % row for row in (zip(*columns, strict=True) if columns else [()] * len(records))]

    def _fill_in(self, topic: str, partition: int) -> tuple[list[bytes], str]:
        """Return the literals and the letters of the tokens between them, without those that are constant."""
        constants = {"t": topic.encode(), "p": b"%d" % partition, "%": b"%"}
        literals, letters = self._literals[:1], ""
        for letter, literal in zip(self._tokens, self._literals[1:], strict=True):
            if letter in constants:
                literals[-1] += constants[letter] + literal
            else:
                literals.append(literal)
                letters += letter
        return literals, letters


def _unescape(match: re.Match[bytes]) -> bytes:
    """As in kcat, a number takes all digits that follow, and stands for its lowest byte."""
    if match[4] is not None:
        return {b"\\n": b"\n", b"\\r": b"\r", b"\\t": b"\t"}.get(match[0], match[4])
    return bytes([(int(match[1], 16) if match[1] else int(match[2], 8) if match[2] else int(match[3])) & 0xFF])


def _template_column(letter: str, records: RecordColumns, decoded: DecodedColumn) -> list[bytes]:
    if letter in "oT":
        return [b"%d" % number for number in (records.offsets if letter == "o" else records.timestamps)]
    if letter == "h":
        return [
            b",".join([name_bytes(name) + b"=" + (b"NULL" if data is None else data) for name, data in pairs])
            for pairs in records.headers
        ]
    column = records.keys if letter in "kK" else records.values
    if decoded is not None:
        column = [item.json if item else data for item, data in zip(decoded, column, strict=True)]
    if letter in "ks":
        return [data or b"" for data in column]
    sizes = [-1 if data is None else len(data) for data in column]
    return [b"%d" % size if letter in "KS" else size.to_bytes(4, signed=True) for size in sizes]
