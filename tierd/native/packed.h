/* Packed records (tierd/archive/records/packed_records.py). */
#ifndef TIERD_PACKED_H
#define TIERD_PACKED_H
#include "output.h"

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

#endif
