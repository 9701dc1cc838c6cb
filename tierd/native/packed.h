/* Packed records (tierd/archive/records/packed_records.py), and the growing buffer in which results are built. */
#ifndef TIERD_PACKED_H
#define TIERD_PACKED_H
#include "records.h"

typedef struct {
    uint32_t at;
    int32_t length; /* -1 for null */
} Span;

typedef struct {
    int64_t offset, timestamp_ms;
    Span key, value, headers; /* positions in the data; the headers are encoded as in a record, without their count */
} Row;

typedef struct {
    const uint8_t *data, *rows;
    size_t data_bytes, count;
} Packed;

/* Converts the tuple (data, rows) to a Packed, for the format "O&". It checks that all spans are within the data. */
int parse_packed(PyObject *tuple, void *packed);

static inline Row row_at(const Packed *packed, size_t index) {
    Row row;
    memcpy(&row, packed->rows + index * sizeof row, sizeof row);
    return row;
}

static inline Field field_at(const Packed *packed, Span span) { return (Field){packed->data + span.at, span.length}; }

static inline size_t size_of(Field field) { return field.length < 0 ? 0 : (size_t)field.length; }

static inline Cursor cursor_of(Field field) { return (Cursor){field.data, field.data + size_of(field)}; }

/* A bytes object that is being filled. Start with {0}. Only `finish_output` needs the GIL. */
typedef struct {
    PyObject *bytes;
    uint8_t *start, *at, *end;
    bool has_failed; /* MemoryError is set, and further data is dropped */
} Output;

bool grow_output(Output *out, size_t more_bytes);

/* Returns the bytes, or NULL with an exception. */
PyObject *finish_output(Output *out);

static inline size_t output_size(const Output *out) { return out->start ? (size_t)(out->at - out->start) : 0; }

static inline bool reserve(Output *out, size_t more_bytes) {
    return (out->at && (size_t)(out->end - out->at) >= more_bytes) || grow_output(out, more_bytes);
}

static inline void append(Output *out, const void *data, size_t size) {
    if (!reserve(out, size)) return;
    memcpy(out->at, data, size);
    out->at += size;
}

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

bool is_utf8(Field field);

#define EACH_BYTE(byte) (UINT64_C(0x0101010101010101) * (byte))
#define HIGH_BITS EACH_BYTE(0x80)

static inline uint64_t load_word(const uint8_t *at) {
    uint64_t word;
    memcpy(&word, at, sizeof word);
    return word;
}

#endif
