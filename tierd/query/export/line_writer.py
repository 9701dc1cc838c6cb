"""Writes packed records as the lines that `record_formats` describes, without the GIL. No I/O.

Cython compiles this module (see `tierd.native`).
"""

import sys
from array import array
from collections.abc import Mapping, Sequence
from enum import IntEnum
from itertools import accumulate

import cython

from tierd.query.records.packed_records import PackedRecords

if cython.compiled:
    from cython.cimports.tierd.native.libc import PyByteArray_Resize, memcpy, strlen  # type: ignore[import-untyped]

IS_FAST: bool = cython.compiled
"""Uncompiled, a loop over bytes is many times slower than the formatting of lists with the methods of `bytes`."""


class Style(IntEnum):
    """How keys, values and headers are written."""

    RAW = 0
    TEXT = 1
    TEXT_BASE64 = 2
    JSON = 3
    JSON_BASE64 = 4


_DAY_MS = cython.declare(cython.longlong, 86_400_000)
_YEAR_10000_MS = cython.declare(cython.longlong, 253_402_300_800_000)
_WORD_BYTES = cython.declare(cython.int, 8)
_UNUSUAL_PAIR = cython.declare(cython.int, 33)
"""A length that eight usual pairs do not reach together."""
_PIECE_BYTES = cython.declare(cython.int, 16 * 1024)
"""A long field is escaped in pieces, because space for the worst case is reserved."""


@cython.final
@cython.cclass
class _Escapes:
    """What each byte is written as: a word of 8 bytes, and how many of them count, at most 6."""

    words: cython.ulonglong[256]
    lengths: cython.uchar[256]
    pair_words: cython.uint[65536]
    pair_lengths: cython.uchar[65536]
    """The same for two ASCII bytes that take at most two each. All other pairs have the length _UNUSUAL_PAIR."""
    delimiter: cython.uchar
    """The one printable character that is escaped besides the backslash."""

    def __init__(self, escapes: Mapping[int, bytes], delimiter: bytes) -> None:
        self.delimiter = delimiter[0]
        texts = [escapes.get(code) or bytes([code]) for code in range(256)]
        self.words = [int.from_bytes(text.ljust(_WORD_BYTES), sys.byteorder) for text in texts]
        self.lengths = [len(text) for text in texts]
        if cython.compiled:
            both: cython.uchar[16] = [0] * 16
            pair: cython.ushort = 0
            codes: cython.p_uchar = cython.cast(cython.p_uchar, cython.address(pair))
            for number in range(65536):
                pair = number
                self.pair_lengths[pair] = _UNUSUAL_PAIR
                if codes[0] | codes[1] < 0x80 and max(self.lengths[codes[0]], self.lengths[codes[1]]) <= 2:
                    self.pair_lengths[pair] = _escape_byte(codes[1], self, both, _escape_byte(codes[0], self, both, 0))
                    memcpy(cython.address(self.pair_words[pair]), both, 4)


_SHORT = {ord("\\"): b"\\\\", ord("\t"): b"\\t", ord("\n"): b"\\n", ord("\r"): b"\\r"}
_JSON_SHORT = _SHORT | {ord('"'): b'\\"', ord("\b"): b"\\b", ord("\f"): b"\\f"}
_HEX = {code: b"\\x%02x" % code for code in (*range(0x20), *range(0x7F, 0x100))} | _SHORT
_JSON = cython.declare(_Escapes, _Escapes({code: b"\\u%04x" % code for code in range(0x20)} | _JSON_SHORT, b'"'))
_TEXT = cython.declare(_Escapes, _Escapes(_HEX, b"\\"))
_TEXT_NAME = cython.declare(_Escapes, _Escapes(_HEX | {ord("="): b"\\x3d"}, b"="))


def write_lines(records: PackedRecords, literals: Sequence[bytes], tokens: str, style: Style) -> bytes:
    """Return a line for each record. It has the *literals*, and between each two of them what a token stands for.

    The tokens are those of a template, and D for the time as text.
    """
    writer: _Writer = _Writer(records, style, sum(map(len, literals)))
    text: cython.const_uchar[::1] = b"".join(literals) + b"\0"
    starts: cython.longlong[::1] = array("q", accumulate(map(len, literals), initial=0))
    letters: cython.const_uchar[::1] = tokens.encode()
    with cython.nogil:
        for row in range(len(writer.spans) // 10):
            for part in range(len(starts) - 1):
                start, stop = starts[part], starts[part + 1]
                writer.write_bytes(cython.address(text[start]) if cython.compiled else text[start:stop], stop - start)
                if part < len(letters):
                    writer.write_token(row, letters[part])
    return writer.finish()


@cython.final
@cython.cclass
class _Writer:
    """Views of packed records, and the growing output. Only growing needs the GIL."""

    data: cython.const_uchar[::1]
    numbers: cython.const_longlong[::1]
    spans: cython.const_int[::1]
    header_spans: cython.const_int[::1]
    is_raw: cython.bint
    is_json: cython.bint
    is_base64: cython.bint
    buffer: bytearray
    out: cython.uchar[::1]
    to: cython.Py_ssize_t
    source: cython.p_const_uchar
    target: cython.p_uchar

    def __init__(self, records: PackedRecords, style: Style, literal_bytes: cython.Py_ssize_t) -> None:
        rows = memoryview(records.rows)
        self.data, self.numbers, self.spans = records.data, rows.cast("q"), rows.cast("i")
        self.header_spans = memoryview(records.header_rows).cast("i")
        self.is_raw, self.is_json = style == Style.RAW, style >= Style.JSON
        self.is_base64 = style in (Style.TEXT_BASE64, Style.JSON_BASE64)
        expected_bytes: cython.Py_ssize_t = 0
        for row in range(len(self.spans) // 10):
            value_bytes: cython.Py_ssize_t = max(0, self.spans[10 * row + 7])
            expected_bytes += literal_bytes + 256 + value_bytes + (0 if self.is_raw else value_bytes // 2)
        self.buffer, self.to = bytearray(), 0
        self._grow(expected_bytes)

    @cython.cfunc
    def _release_buffer(self) -> None:
        self.out, self.target = None, cython.NULL

    def finish(self) -> bytes:
        self._release_buffer()
        self.buffer.resize(self.to)
        return bytes(self.buffer)

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _reserve(self, more_bytes: cython.Py_ssize_t) -> cython.int:
        """Make space for *more_bytes*, and for the unused part of a last word."""
        return self._grow(more_bytes) if self.to + more_bytes + _WORD_BYTES > len(self.out) else 0

    @cython.cfunc
    @cython.with_gil
    @cython.exceptval(-1)
    def _grow(self, more_bytes: cython.Py_ssize_t) -> cython.int:
        self._release_buffer()
        size_bytes: cython.Py_ssize_t = self.to + self.to // 2 + more_bytes + _WORD_BYTES
        if cython.compiled:
            PyByteArray_Resize(self.buffer, size_bytes)
        else:
            self.buffer.resize(size_bytes)
        self.out = self.buffer
        return 0

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def write_bytes(self, source: cython.p_const_uchar, length: cython.Py_ssize_t) -> cython.int:
        self._reserve(length)
        if cython.compiled:
            memcpy(cython.address(self.out[self.to]), source, length)
        else:
            self.out[self.to : self.to + length] = source
        self.to += length
        return 0

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _open(self, at: cython.Py_ssize_t, length: cython.Py_ssize_t, max_bytes: cython.Py_ssize_t) -> cython.int:
        """Check the bounds once for a loop over bytes.

        Set `source` to a non-empty range of the data, and `target` to the space for the next *max_bytes*.
        """
        if at + length > len(self.data):
            raise IndexError("a field is outside the data")
        self._reserve(max_bytes)
        if cython.compiled:
            self.source, self.target = cython.address(self.data[at]), cython.address(self.out[self.to])
        else:
            self.source, self.target = self.data[at : at + length], memoryview(self.out)[self.to :]
        return 0

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _write_raw(self, at: cython.Py_ssize_t, length: cython.Py_ssize_t) -> cython.int:
        if length <= 0:
            return 0
        self._open(at, length, length)
        return self.write_bytes(self.source, length)

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _write_literal(self, text: cython.p_const_char) -> cython.int:
        if cython.compiled:
            return self.write_bytes(cython.cast(cython.p_const_uchar, text), strlen(text))
        return self.write_bytes(text, len(text))

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def _write_number(self, number: cython.longlong) -> cython.int:
        magnitude: cython.ulonglong = number if number >= 0 else ~number
        if number < 0:
            self._write_literal(b"-")
            magnitude += 1
        width: cython.int = 1
        limit: cython.ulonglong = 10
        while magnitude >= limit:  # a magnitude has at most 19 digits
            width, limit = width + 1, limit * 10
        self._reserve(width)
        out: cython.p_uchar = cython.address(self.out[self.to]) if cython.compiled else memoryview(self.out)[self.to :]
        self.to += _put_digits(out, 0, width, magnitude)
        return 0

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def _write_time(self, time_ms: cython.longlong) -> cython.int:
        if not 0 <= time_ms < _YEAR_10000_MS:
            return self._write_number(time_ms)
        # Years are counted from March, so that a leap day is their last. The calendar repeats after 146,097 days.
        days: cython.uint = time_ms // _DAY_MS + 719_468
        day_of_era: cython.uint = days % 146_097
        year: cython.uint = (day_of_era - day_of_era // 1460 + day_of_era // 36_524 - day_of_era // 146_096) // 365
        day_of_year: cython.uint = day_of_era - (365 * year + year // 4 - year // 100)
        month: cython.uint = (5 * day_of_year + 2) // 153
        day_ms: cython.uint = time_ms % _DAY_MS
        at: cython.Py_ssize_t = self.to
        self._write_literal(b"YYYY-MM-DDThh:mm:ss.fffZ")
        out: cython.p_uchar = cython.address(self.out[at]) if cython.compiled else memoryview(self.out)[at:]
        _put_digits(out, 0, 4, days // 146_097 * 400 + year + (month >= 10))
        _put_digits(out, 5, 2, (month + 2) % 12 + 1)
        _put_digits(out, 8, 2, day_of_year - (153 * month + 2) // 5 + 1)
        _put_digits(out, 11, 2, day_ms // 3_600_000)
        _put_digits(out, 14, 2, day_ms // 60_000 % 60)
        _put_digits(out, 17, 2, day_ms // 1000 % 60)
        return _put_digits(out, 20, 3, day_ms % 1000)

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def _write_base64(self, at: cython.Py_ssize_t, stop: cython.Py_ssize_t) -> cython.int:
        if at == stop:
            return 0
        digits: cython.p_const_char = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
        groups, rest = (stop - at) // 3, (stop - at) % 3
        self._open(at, stop - at, 4 * groups + 4)
        data, out = self.source, self.target
        for group in range(groups):
            bits: cython.int = data[3 * group] << 16 | data[3 * group + 1] << 8 | data[3 * group + 2]
            out[4 * group], out[4 * group + 1] = digits[bits >> 18], digits[bits >> 12 & 63]
            out[4 * group + 2], out[4 * group + 3] = digits[bits >> 6 & 63], digits[bits & 63]
        if rest:
            bits = data[3 * groups] << 10 | (data[3 * groups + 1] << 2 if rest == 2 else 0)
            out[4 * groups], out[4 * groups + 1] = digits[bits >> 12], digits[bits >> 6 & 63]
            out[4 * groups + 2], out[4 * groups + 3] = digits[bits & 63] if rest == 2 else ord("="), ord("=")
        self.to += 4 * groups + (4 if rest else 0)
        return 0

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def _write_escaped(self, at: cython.Py_ssize_t, stop: cython.Py_ssize_t, escapes: _Escapes) -> cython.Py_ssize_t:
        """Write the byte at *at*, and at most a piece of the ASCII after it. Return the position after that."""
        length: cython.Py_ssize_t = min(stop - at, _PIECE_BYTES)
        self._open(at, length, 6 * length + 8 * _UNUSUAL_PAIR)
        data, out = self.source, self.target
        done: cython.Py_ssize_t = 0
        to: cython.Py_ssize_t = 0
        while done < length and (data[done] < 0x80 or not done):
            if cython.compiled:
                while length - done >= 32 and _is_plain(data + done, escapes):
                    memcpy(out + to, data + done, 32)
                    done, to = done + 32, to + 32
                size_bytes: cython.Py_ssize_t = 0
                while length - done >= 16 and size_bytes != 16:  # after an escape, more are likely
                    if (size_bytes := _escape_pairs(data + done, escapes, out + to)) >= _UNUSUAL_PAIR:
                        break
                    done, to = done + 16, to + size_bytes
                if size_bytes == 16:
                    continue
            for _ in range(min(16, length - done)):
                if data[done] > 0x7F and done:
                    break
                done, to = done + 1, _escape_byte(data[done], escapes, out, to)
        self.to += to
        return at + done

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _decode_character(self, at: cython.Py_ssize_t, stop: cython.Py_ssize_t) -> cython.int:
        """Return the code point of the valid UTF-8 sequence of 2 to 4 bytes at *at*, or 0."""
        lead: cython.int = self.data[at]
        length: cython.int = 2 if lead < 0xE0 else 3 if lead < 0xF0 else 4
        if not 0xC2 <= lead < 0xF5 or stop - at < length:
            return 0
        code: cython.int = lead & 0x7F >> length
        for place in range(1, length):
            if self.data[at + place] & 0xC0 != 0x80:
                return 0
            code = code << 6 | self.data[at + place] & 0x3F
        is_valid: cython.bint = _measure_character(code) == length and code <= 0x10FFFF and not 0xD800 <= code < 0xE000
        return code if is_valid else 0

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def _write_json(self, at: cython.Py_ssize_t, length: cython.Py_ssize_t, is_base64: cython.bint) -> cython.int:
        if length < 0:
            return self._write_literal(b"null")
        start: cython.Py_ssize_t = self.to
        self._write_literal(b'"')
        if is_base64:
            self._write_base64(at, at + length)
        elif not self._write_text(at, at + length, _JSON):
            self.to = start
            self._write_literal(b'{"base64":')
            self._write_json(at, length, True)
            return self._write_literal(b"}")
        return self._write_literal(b'"')

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1)
    def _write_text(self, at: cython.Py_ssize_t, stop: cython.Py_ssize_t, escapes: _Escapes) -> cython.bint:
        """Write printable characters unchanged, and escape the bytes of all others.

        JSON keeps every character beyond ASCII, and returns False at invalid UTF-8.
        """
        while at < stop:
            start: cython.Py_ssize_t = at
            while at < stop and self.data[at] > 0x7F:
                code: cython.int = self._decode_character(at, stop)
                if self.is_json and not code:
                    return False
                if not self.is_json and not _is_printable(code):
                    break
                at += _measure_character(code)
            self._write_raw(start, at - start)
            if at < stop:  # the remaining bytes of a control character follow as invalid ones
                at = self._write_escaped(at, stop, escapes)
        return True

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def _write_field(self, at: cython.Py_ssize_t, length: cython.Py_ssize_t) -> cython.int:
        if self.is_raw:
            return self._write_raw(at, length)
        if self.is_json:
            return self._write_json(at, length, self.is_base64)
        if length < 0:
            return self._write_literal(b"\\N")
        return self._write_base64(at, at + length) if self.is_base64 else self._write_text(at, at + length, _TEXT)

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def _write_header(self, number: cython.Py_ssize_t, is_first: cython.bint) -> cython.int:
        name_at: cython.Py_ssize_t = self.header_spans[4 * number]
        name_length: cython.Py_ssize_t = self.header_spans[4 * number + 1]
        value_length: cython.Py_ssize_t = self.header_spans[4 * number + 3]
        if not is_first and (self.is_json or self.is_raw):
            self._write_literal(b",")
        if self.is_json:
            self._write_literal(b'{"key":')
            self._write_json(name_at, name_length, False)
            self._write_literal(b',"value":')
        elif self.is_raw:
            self._write_raw(name_at, name_length)
            self._write_literal(b"=NULL" if value_length < 0 else b"=")
        else:
            self._write_literal(b"\t")
            self._write_text(name_at, name_at + name_length, _TEXT_NAME)
            self._write_literal(b"=")
        self._write_field(self.header_spans[4 * number + 2], value_length)
        return self._write_literal(b"}") if self.is_json else 0

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def write_token(self, row: cython.Py_ssize_t, token: cython.int) -> cython.int:
        # The key's span is at 4 in a row, and the value's at 6.
        span: cython.Py_ssize_t = 10 * row + (4 if token == ord("k") or token == ord("K") else 6)
        if token == ord("k") or token == ord("s"):
            return self._write_field(self.spans[span], self.spans[span + 1])
        if token == ord("K") or token == ord("S"):
            return self._write_number(self.spans[span + 1])
        if token == ord("o") or token == ord("T"):
            return self._write_number(self.numbers[5 * row + (token == ord("T"))])
        if token == ord("D"):
            return self._write_time(self.numbers[5 * row + 1])
        if token == ord("R"):
            self._reserve(4)
            for place in range(4):
                self.out[self.to + 3 - place] = self.spans[span + 1] >> 8 * place & 0xFF
            self.to += 4
        if token == ord("h"):
            first: cython.Py_ssize_t = self.spans[10 * row + 8]
            for number in range(first, first + self.spans[10 * row + 9]):
                self._write_header(number, number == first)
        return 0


@cython.cfunc
@cython.inline
@cython.nogil
@cython.exceptval(check=False)
def _put_digits(out: cython.p_uchar, at: cython.int, width: cython.int, number: cython.ulonglong) -> cython.int:
    for place in range(width):
        out[at + width - 1 - place] = ord("0") + number % 10
        number //= 10
    return width


@cython.cfunc
@cython.inline
@cython.nogil
@cython.exceptval(check=False)
def _measure_character(code: cython.int) -> cython.int:
    return 2 if code < 0x800 else 3 if code < 0x10000 else 4


@cython.cfunc
@cython.inline
@cython.nogil
@cython.exceptval(check=False)
def _is_printable(code: cython.int) -> cython.bint:
    """Return False for ASCII, and for the _NON_C0_CONTROLS of `record_formats`."""
    is_direction: cython.bint = code in (0x61C, 0x200E, 0x200F) or 0x2066 <= code <= 0x2069
    return code > 0x9F and not is_direction and not 0x2028 <= code <= 0x202E


@cython.cfunc
@cython.inline
@cython.nogil
@cython.exceptval(check=False)
def _escape_pairs(data: cython.p_const_uchar, escapes: _Escapes, out: cython.p_uchar) -> cython.Py_ssize_t:
    """Write 16 bytes, and return the size of the result. From _UNUSUAL_PAIR on, that is invalid."""
    to: cython.Py_ssize_t = 0
    pair: cython.ushort = 0
    for place in range(8):
        memcpy(cython.address(pair), data + 2 * place, 2)
        length: cython.Py_ssize_t = escapes.pair_lengths[pair]
        memcpy(out + to, cython.address(escapes.pair_words[pair]), 4)
        to += length
    return to


@cython.cfunc
@cython.inline
@cython.nogil
@cython.exceptval(check=False)
def _is_plain(data: cython.p_const_uchar, escapes: _Escapes) -> cython.bint:
    """Return whether 32 bytes are printable ASCII without an escape. The C compiler makes vector code of this loop."""
    is_special: cython.uchar = 0
    for place in range(32):
        byte: cython.uchar = data[place]
        is_special |= (byte < 0x20) | (byte > 0x7E) | (byte == ord("\\")) | (byte == escapes.delimiter)
    return not is_special


@cython.cfunc
@cython.inline
@cython.nogil
@cython.exceptval(check=False)
def _escape_byte(
    byte: cython.uchar, escapes: _Escapes, out: cython.p_uchar, to: cython.Py_ssize_t
) -> cython.Py_ssize_t:
    if cython.compiled:
        memcpy(out + to, cython.address(escapes.words[byte]), 8)
    else:
        out[to : to + 8] = escapes.words[byte].to_bytes(8, sys.byteorder)
    length: cython.Py_ssize_t = escapes.lengths[byte]
    return to + length
