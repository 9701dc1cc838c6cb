/* Formats packed records as lines. tierd/tools/export/record_formats.py is the reference. */

#include "packed.h"

#include <time.h>

/* The values of `_Style` in record_formats.py. */
typedef enum { RAW, TEXT, TEXT_BASE64, JSON, JSON_BASE64 } Style;

#define APPEND_LITERAL(out, text) append(out, text, sizeof text - 1)

static const char HEX[] = "0123456789abcdef";

/* Returns the length of the valid UTF-8 sequence of 2 to 4 bytes at `at`, or 0. */
static inline size_t multibyte_length(const uint8_t *at, const uint8_t *end) {
    size_t length = at[0] < 0xc2 ? 0 : at[0] < 0xe0 ? 2 : at[0] < 0xf0 ? 3 : at[0] < 0xf5 ? 4 : 0;
    if (!length || (size_t)(end - at) < length) return 0;
    if (at[1] < (at[0] == 0xe0 ? 0xa0 : at[0] == 0xf0 ? 0x90 : 0x80)) return 0; /* overlong */
    if (at[1] > (at[0] == 0xed ? 0x9f : at[0] == 0xf4 ? 0x8f : 0xbf)) return 0; /* surrogate, or above U+10FFFF */
    for (size_t i = 2; i < length; i++)
        if ((at[i] & 0xc0) != 0x80) return 0;
    return length;
}

#define EACH_BYTE(byte) (UINT64_C(0x0101010101010101) * (byte))
#define HIGH_BITS EACH_BYTE(0x80)

static bool is_utf8(Field field) {
    for (Cursor in = cursor_of(field); in.at < in.end;) {
        for (; in.end - in.at >= 32; in.at += 32)
            if ((load_word(in.at) | load_word(in.at + 8) | load_word(in.at + 16) | load_word(in.at + 24)) & HIGH_BITS)
                break;
        while (in.end - in.at >= 8 && !(load_word(in.at) & HIGH_BITS)) in.at += 8;
        while (in.at < in.end && *in.at < 0x80) in.at++;
        for (size_t length; in.at < in.end && *in.at >= 0x80; in.at += length)
            if (!(length = multibyte_length(in.at, in.end))) return false;
    }
    return true;
}

/* These return nonzero if any byte of the word is below the limit, or is equal to the byte. */
static inline uint64_t has_below(uint64_t word, uint8_t limit) {
    return (word - EACH_BYTE(limit)) & ~word & HIGH_BITS;
}
static inline uint64_t has_byte(uint64_t word, uint8_t byte) { return has_below(word ^ EACH_BYTE(byte), 1); }

static void append_number(Output *out, int64_t number) {
    char digits[20], *end = digits + sizeof digits, *at = end;
    uint64_t rest = number < 0 ? -(uint64_t)number : (uint64_t)number;
    for (; rest >= 100; rest /= 100) *--at = HEX[(uint8_t)(rest % 100) % 10], *--at = HEX[(uint8_t)(rest % 100) / 10];
    do *--at = HEX[rest % 10];
    while (rest /= 10);
    if (number < 0) *--at = '-';
    append(out, at, (size_t)(end - at));
}

/* The date of the previous record. */
typedef struct {
    int64_t day;
    char text[sizeof "1970-01-01T00:00:00.000Z"];
} Date;

static void append_time(Output *out, int64_t time_ms, Date *date) {
    enum { DAY_MS = 86400000, YEAR_10000_DAY = 2932897 };
    if (time_ms < 0 || time_ms / DAY_MS >= YEAR_10000_DAY) return append_number(out, time_ms);
    if (date->day != time_ms / DAY_MS) {
        struct tm parts = {0};
        gmtime_r(&(time_t){time_ms / 1000}, &parts);
        strftime(date->text, sizeof date->text, "%Y-%m-%dT00:00:00.000Z", &parts);
        date->day = time_ms / DAY_MS;
    }
    unsigned ms = time_ms % DAY_MS, pairs[] = {ms / 3600000, ms / 60000 % 60, ms / 1000 % 60, ms % 1000 / 10};
    for (int i = 0; i < 4; i++)
        date->text[11 + 3 * i] = HEX[pairs[i] / 10], date->text[12 + 3 * i] = HEX[pairs[i] % 10];
    date->text[22] = HEX[ms % 10];
    append(out, date->text, sizeof date->text - 1);
}

static void append_base64(Output *out, Field field) {
    static const char DIGITS[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    if (!reserve(out, size_of(field) / 3 * 4 + 4)) return;
    uint8_t *to = out->at;
    Cursor in = cursor_of(field);
    for (; in.end - in.at >= 3; in.at += 3, to += 4) {
        uint32_t bits = (uint32_t)in.at[0] << 16 | (uint32_t)in.at[1] << 8 | in.at[2];
        to[0] = DIGITS[bits >> 18], to[1] = DIGITS[bits >> 12 & 63];
        to[2] = DIGITS[bits >> 6 & 63], to[3] = DIGITS[bits & 63];
    }
    if (in.at < in.end) {
        bool has_two = in.end - in.at == 2;
        uint32_t bits = (uint32_t)in.at[0] << 10 | (has_two ? (uint32_t)in.at[1] << 2 : 0);
        *to++ = DIGITS[bits >> 12], *to++ = DIGITS[bits >> 6 & 63], *to++ = has_two ? DIGITS[bits & 63] : '=';
        *to++ = '=';
    }
    out->at = to;
}

/* Writes a byte that is not a control character. It has no branch, because JSON values have many quotes. */
static inline uint8_t *put_json_byte(uint8_t *to, uint8_t byte) {
    static const uint8_t NEEDS_BACKSLASH[256] = {['"'] = 1, ['\\'] = 1};
    *to = '\\';
    to += NEEDS_BACKSLASH[byte];
    *to = byte;
    return to + 1;
}

#ifdef __x86_64__
#include <tmmintrin.h>

/* By the set of eight bytes that need a backslash, where each output byte comes from. Index 8 is the backslash. */
static uint8_t expansions[256][16], expanded_bytes[256];

__attribute__((constructor)) static void fill_expansions(void) {
    for (int set = 0; set < 256; set++)
        for (int i = 0; i < 8; i++) {
            if (set >> i & 1) expansions[set][expanded_bytes[set]++] = 8;
            expansions[set][expanded_bytes[set]++] = (uint8_t)i;
        }
}

/* Escapes eight bytes at a time, up to a control character. */
__attribute__((target("ssse3"))) static uint8_t *put_json_words(uint8_t *to, Cursor *in) {
    const __m128i quotes = _mm_set1_epi8('"'), backslashes = _mm_set1_epi8('\\');
    const uint8_t *at = in->at, *end = in->end;
    for (; end - at >= 8 && !has_below(load_word(at), 0x20); at += 8) {
        __m128i bytes = _mm_unpacklo_epi64(_mm_loadl_epi64((const __m128i *)at), backslashes);
        __m128i is_special = _mm_or_si128(_mm_cmpeq_epi8(bytes, quotes), _mm_cmpeq_epi8(bytes, backslashes));
        uint8_t set = (uint8_t)_mm_movemask_epi8(is_special);
        _mm_storeu_si128((__m128i *)to, _mm_shuffle_epi8(bytes, _mm_loadu_si128((const __m128i *)expansions[set])));
        to += expanded_bytes[set];
    }
    in->at = at;
    return to;
}
#endif

static void append_json_characters(Output *out, Field field) {
    static const char SHORT[0x20] = {['\b'] = 'b', ['\t'] = 't', ['\n'] = 'n', ['\f'] = 'f', ['\r'] = 'r'};
    if (!reserve(out, 6 * size_of(field))) return;
    uint8_t *to = out->at;
    for (Cursor in = cursor_of(field); in.at < in.end;) {
#ifdef __x86_64__
        if (in.end - in.at >= 8 && __builtin_cpu_supports("ssse3")) to = put_json_words(to, &in);
        if (in.at == in.end) break;
#endif
        uint8_t byte = *in.at++;
        if (byte >= 0x20)
            to = put_json_byte(to, byte);
        else if (SHORT[byte])
            *to++ = '\\', *to++ = SHORT[byte];
        else
            memcpy(to, "\\u00", 4), to[4] = HEX[byte >> 4], to[5] = HEX[byte & 15], to += 6;
    }
    out->at = to;
}

/* A long string is escaped in pieces, because space for the worst case is reserved. */
static void append_json_string(Output *out, Field rest) {
    enum { PIECE_BYTES = 16384 };
    APPEND_LITERAL(out, "\"");
    for (; rest.length > PIECE_BYTES; rest.data += PIECE_BYTES, rest.length -= PIECE_BYTES)
        append_json_characters(out, (Field){rest.data, PIECE_BYTES});
    append_json_characters(out, rest);
    APPEND_LITERAL(out, "\"");
}

static void append_json(Output *out, Field field, bool is_base64) {
    if (field.length < 0) return APPEND_LITERAL(out, "null");
    if (!is_base64 && is_utf8(field)) return append_json_string(out, field);
    if (!is_base64) APPEND_LITERAL(out, "{\"base64\":");
    APPEND_LITERAL(out, "\"");
    append_base64(out, field);
    append(out, "\"}", is_base64 ? 1 : 2);
}

/* Returns whether a valid multibyte sequence is one of _NON_C0_CONTROLS. */
static inline bool is_control(const uint8_t *at, size_t length) {
    if (length == 2) return (at[0] == 0xc2 && at[1] <= 0x9f) || (at[0] == 0xd8 && at[1] == 0x9c);
    if (at[0] != 0xe2) return false;
    unsigned code = 0x2000 | (at[1] & 0x3f) << 6 | (at[2] & 0x3f);
    return code == 0x200e || code == 0x200f || (code >= 0x2028 && code <= 0x202e) || (code >= 0x2066 && code <= 0x2069);
}

/* `separator` is escaped too. */
static void append_text(Output *out, Field field, uint8_t separator) {
    static const char SHORT[256] = {['\\'] = '\\', ['\t'] = 't', ['\n'] = 'n', ['\r'] = 'r'};
    if (!reserve(out, 4 * size_of(field))) return;
    uint8_t *to = out->at;
    for (Cursor in = cursor_of(field); in.at < in.end;) {
        if (in.end - in.at >= 8) {
            uint64_t word = load_word(in.at), above_tilde = (word | (word + EACH_BYTE(1))) & HIGH_BITS;
            if (!(above_tilde | has_below(word, 0x20) | has_byte(word, '\\') | has_byte(word, separator))) {
                memcpy(to, in.at, 8), to += 8, in.at += 8;
                continue;
            }
        }
        uint8_t byte = *in.at;
        size_t length = byte < 0x80 ? 0 : multibyte_length(in.at, in.end);
        if (length && !is_control(in.at, length))
            while (length--) *to++ = *in.at++;
        else if (SHORT[byte])
            *to++ = '\\', *to++ = SHORT[*in.at++];
        else if (byte >= 0x20 && byte < 0x7f && byte != separator)
            *to++ = *in.at++;
        else /* the remaining bytes of a control character follow as invalid ones */
            *to++ = '\\', *to++ = 'x', *to++ = HEX[byte >> 4], *to++ = HEX[*in.at++ & 15];
    }
    out->at = to;
}

static void append_field(Output *out, Field field, Style style) {
    if (style == RAW) return append(out, field.data, size_of(field));
    if (style >= JSON) return append_json(out, field, style == JSON_BASE64);
    if (field.length < 0) return APPEND_LITERAL(out, "\\N");
    style == TEXT ? append_text(out, field, '\t') : append_base64(out, field);
}

static void append_headers(Output *out, Cursor in, Style style) {
    Field name, value;
    for (size_t commas = 0; read_header(&in, &name, &value); commas = 1) {
        if (style >= JSON) {
            if (commas) APPEND_LITERAL(out, ",");
            APPEND_LITERAL(out, "{\"key\":"), append_json(out, name, false);
            APPEND_LITERAL(out, ",\"value\":"), append_field(out, value, style), APPEND_LITERAL(out, "}");
        } else if (style == RAW) {
            append(out, ",", commas), append_field(out, name, RAW), APPEND_LITERAL(out, "=");
            value.length < 0 ? APPEND_LITERAL(out, "NULL") : append_field(out, value, RAW);
        } else {
            APPEND_LITERAL(out, "\t"), append_text(out, name, '=');
            APPEND_LITERAL(out, "="), append_field(out, value, style);
        }
    }
}

static void append_token(Output *out, const Packed *packed, const Row *row, long token, Style style, Date *date) {
    uint32_t size = (uint32_t)row->value.length;
    switch (token) {
    case 'o': return append_number(out, row->offset);
    case 'T': return append_number(out, row->timestamp_ms);
    case 'D': return append_time(out, row->timestamp_ms, date);
    case 'k': return append_field(out, field_at(packed, row->key), style);
    case 's': return append_field(out, field_at(packed, row->value), style);
    case 'K': return append_number(out, row->key.length);
    case 'S': return append_number(out, row->value.length);
    case 'R': return append(out, (uint8_t[]){size >> 24, size >> 16, size >> 8, size}, 4);
    case 'h': return append_headers(out, cursor_of(field_at(packed, row->headers)), style);
    }
}

/* format_lines(packed, literals, tokens, style) -> bytes
 *
 * Each line has the literals, and between each two of them what a token stands for. */
static PyObject *format_lines(PyObject *module, PyObject *args) {
    Packed packed;
    PyObject *literals;
    const char *tokens;
    int style;
    if (!PyArg_ParseTuple(args, "O&O!yi", parse_packed, &packed, &PyTuple_Type, &literals, &tokens, &style))
        return NULL;
    size_t count = (size_t)PyTuple_GET_SIZE(literals), expected_bytes = 0, line_bytes = 128;
    bool is_valid = count == strspn(tokens, "oTDksKSRh") + 1 && !tokens[count - 1] && (unsigned)style <= JSON_BASE64;
    for (size_t i = 0; is_valid && i < count; i++)
        if ((is_valid = PyBytes_Check(PyTuple_GET_ITEM(literals, i))))
            line_bytes += (size_t)PyBytes_GET_SIZE(PyTuple_GET_ITEM(literals, i));
    if (!is_valid) return PyErr_Format(PyExc_ValueError, "invalid literals, tokens or style");
    for (size_t i = 0; i < packed.count; i++)
        expected_bytes += line_bytes + size_of(field_at(&packed, row_at(&packed, i).value)) * 3 / 2;
    Output out = {0};
    Date date = {.day = -1};
    reserve(&out, expected_bytes);
    Py_BEGIN_ALLOW_THREADS
    for (size_t i = 0; i < packed.count; i++) {
        Row row = row_at(&packed, i);
        for (size_t part = 0; part < count; part++) {
            PyObject *literal = PyTuple_GET_ITEM(literals, part);
            append(&out, PyBytes_AS_STRING(literal), (size_t)PyBytes_GET_SIZE(literal));
            append_token(&out, &packed, &row, tokens[part], style, &date);
        }
    }
    Py_END_ALLOW_THREADS
    return finish_output(&out);
}

PyMethodDef lines_methods[] = {{"format_lines", format_lines, METH_VARARGS}, {NULL}};
