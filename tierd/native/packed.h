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

#endif
