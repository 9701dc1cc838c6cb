#include "output.h"

bool grow_output(Output *out, size_t more_bytes) {
    if (out->has_failed) return false;
    size_t size = output_size(out), capacity = size + size / 2 + more_bytes + 2;
    PyGILState_STATE gil = PyGILState_Ensure();
    if (out->bytes)
        _PyBytes_Resize(&out->bytes, (Py_ssize_t)capacity);
    else
        out->bytes = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)capacity);
    if (!out->bytes) PyErr_Clear();
    PyGILState_Release(gil);
    uint8_t *start = out->bytes ? (uint8_t *)PyBytes_AS_STRING(out->bytes) : NULL;
    *out = start ? (Output){out->bytes, start, start + size, start + capacity, false} : (Output){.has_failed = true};
    return start;
}

PyObject *finish_output(Output *out) {
    if (!out->bytes) return out->has_failed ? PyErr_NoMemory() : PyBytes_FromStringAndSize(NULL, 0);
    _PyBytes_Resize(&out->bytes, (Py_ssize_t)output_size(out));
    return out->bytes;
}
