"""Formats blocks of records as lines of JSON or tab-separated text (docs/reading.md). No I/O.

Both formats are lossless: the bytes of every key, value and header can be recovered, and null differs from empty.
"""

import re
from binascii import b2a_base64
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from enum import StrEnum
from functools import lru_cache
from json.encoder import encode_basestring

from tierd.storage.format.record_columns import Headers, RecordColumns

_NON_C0_CONTROLS = "\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069"
"""DEL, C1, the line and paragraph separators, and the characters that change the direction of text."""
_JSON_CONTROLS = re.compile(f"[{_NON_C0_CONTROLS}]")
_TEXT_ESCAPED = re.compile(f"[\\\\\x00-\x1f{_NON_C0_CONTROLS}\udc80-\udcff]")
_SHORT_ESCAPES = {"\\": "\\\\", "\t": "\\t", "\n": "\\n", "\r": "\\r"}
_TEXT_NULL = "\\N"
_EPOCH = datetime(1970, 1, 1)
_YEAR_10000_MS = 253_402_300_800_000


class Encoding(StrEnum):
    """How keys, values and header values are written."""

    UTF8 = "utf8"
    BASE64 = "base64"


def format_json_lines(
    topic: str, partition: int, records: RecordColumns, encoding: Encoding, *, for_terminal: bool = False
) -> bytes:
    """Return one JSON object per record. With UTF8, bytes that are not valid UTF-8 become {"base64": "..."}."""
    start = f'{{"topic":{encode_basestring(topic)},"partition":{partition},"offset":'
    field = _json_base64 if encoding is Encoding.BASE64 else _json_text
    keys, values = _json_column(records.keys, field), _json_column(records.values, field)
    headers = [_json_headers(pairs, field) if pairs else "" for pairs in records.headers]
    text = "".join(
        [
            f'{start}{offset},"timestamp":{time_ms},"key":{key},"value":{value},"headers":[{pairs}]}}\n'
            for offset, time_ms, key, value, pairs in zip(
                records.offsets, records.timestamps, keys, values, headers, strict=True
            )
        ]
    )
    if for_terminal:
        text = _JSON_CONTROLS.sub(lambda match: f"\\u{ord(match[0]):04x}", text)
    return text.encode()


def _json_column(column: list[bytes | None], field: Callable[[bytes | None], str]) -> Sequence[str]:
    if field is _json_text and None not in column:
        try:
            return list(map(encode_basestring, map(bytes.decode, column)))  # type: ignore[arg-type]
        except UnicodeDecodeError:
            pass
    return ["null" if data is None else field(data) for data in column]


def _json_text(data: bytes | None) -> str:
    try:
        return "null" if data is None else encode_basestring(data.decode())
    except UnicodeDecodeError:
        return f'{{"base64":{_json_base64(data)}}}'


def _json_base64(data: bytes | None) -> str:
    return "null" if data is None else f'"{b2a_base64(data, newline=False).decode()}"'


def _json_headers(headers: Headers, field: Callable[[bytes | None], str]) -> str:
    return ",".join(
        [
            f'{{"key":{encode_basestring(name) if name.isascii() else _json_text(name_bytes(name))},'
            f'"value":{field(value)}}}'
            for name, value in headers
        ]
    )


def name_bytes(name: str) -> bytes:
    """Return the stored bytes of a header name."""
    return name.encode("utf-8", "surrogateescape")


def format_text_lines(partition: int, records: RecordColumns, encoding: Encoding) -> bytes:
    """Return one line per record: partition, offset, time, key, value and each header, separated by tabs."""
    field = _text_base64 if encoding is Encoding.BASE64 else _text_field
    headers = [_text_headers(pairs, field) if pairs else "" for pairs in records.headers]
    times, keys, values = map(_text_time, records.timestamps), map(field, records.keys), map(field, records.values)
    return "".join(
        [
            f"{partition}\t{offset}\t{time}\t{key}\t{value}{pairs}\n"
            for offset, time, key, value, pairs in zip(records.offsets, times, keys, values, headers, strict=True)
        ]
    ).encode()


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
