/* The growing buffer in which results are built. */
#ifndef TIERD_OUTPUT_H
#define TIERD_OUTPUT_H
#include "records.h"

/* A bytes object that is being filled. Start with {0}. Only `finish_output` needs the GIL, but growing waits
 * for it, so `reserve` the expected size first. */
typedef struct {
    PyObject *bytes;
    uint8_t *start, *at, *end;
    bool has_failed; /* further data is dropped, and `finish_output` raises MemoryError */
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
