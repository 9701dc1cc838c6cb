/* Scans of batches and records for uploads, remote reads, verification, produce validation and compaction. */
#include "batches.h"

/* Releasing the GIL for less work than this costs more than it gains. */
enum { MIN_BYTES_WITHOUT_GIL = 64 * 1024 };

static PyThreadState *release_gil(Cursor in) {
    return in.end - in.at >= MIN_BYTES_WITHOUT_GIL ? PyEval_SaveThread() : NULL;
}

static void acquire_gil(PyThreadState *state) {
    if (state) PyEval_RestoreThread(state);
}

static Cursor cursor_of(const Py_buffer *buffer) {
    return (Cursor){buffer->buf, (const uint8_t *)buffer->buf + buffer->len};
}

/* A growing buffer that needs no GIL. `finish` reports a failed allocation. */
typedef struct {
    char *data;
    size_t length, capacity;
    bool failed;
} Output;

static inline void append(Output *out, const void *data, size_t length) {
    if (length >= out->capacity - out->length) {
        size_t capacity = 2 * (out->length + length) + 256;
        char *grown = PyMem_RawRealloc(out->data, capacity);
        out->failed |= !grown;
        if (!grown) return;
        out->data = grown;
        out->capacity = capacity;
    }
    memcpy(out->data + out->length, data, length);
    out->length += length;
}

/* Frees the buffer and returns its contents as bytes. */
static PyObject *finish(Output *out) {
    PyObject *result = out->failed ? PyErr_NoMemory() : PyBytes_FromStringAndSize(out->data, out->length);
    PyMem_RawFree(out->data);
    return result;
}

PyDoc_STRVAR(walk_batches_doc,
             "walk_batches(buffer, origin, floor, ceiling, /) -> bytes\n\n"
             "Check the leading v2 batches of a buffer, whose offsets must ascend within [floor, ceiling). Stop before\n"
             "the first one that is incomplete or invalid. Return 15 int64 for each: the fields of BatchHeader, the\n"
             "next offset, and the position after the batch, to which origin is added.");

static PyObject *walk_batches(PyObject *module, PyObject *args) {
    Py_buffer buffer;
    long long origin, floor, ceiling;
    if (!PyArg_ParseTuple(args, "y*LLL", &buffer, &origin, &floor, &ceiling)) return NULL;
    Cursor in = cursor_of(&buffer);
    Output rows = {0};
    uint64_t stop = origin;
    PyThreadState *state = release_gil(in);
    for (Batch batch; read_batch(&in, floor, ceiling, &batch); floor = batch.next_offset) {
        stop += batch.size_bytes;
        append(&rows, &batch, sizeof batch);
        append(&rows, &stop, sizeof stop);
    }
    acquire_gil(state);
    PyBuffer_Release(&buffer);
    return finish(&rows);
}

PyMethodDef scan_methods[] = {
    {"walk_batches", walk_batches, METH_VARARGS, walk_batches_doc},
    {NULL},
};
