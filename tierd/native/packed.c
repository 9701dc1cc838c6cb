/* Converts packed records to Python lists, to Arrow buffers and to the payload of a batch. */
#include "packed.h"

/* The values of `Column` in packed_records.py. */
enum { OFFSETS, TIMESTAMPS, KEYS, VALUES, HEADERS, HEADER_NAMES, HEADER_VALUES };

static bool is_within(Span span, size_t size) {
    return span.length >= -1 && (uint64_t)span.at + (uint64_t)(span.length < 0 ? 0 : span.length) <= size;
}

int parse_packed(PyObject *tuple, void *result) {
    PyObject *data, *rows;
    if (!PyArg_ParseTuple(tuple, "SS", &data, &rows)) return 0;
    size_t rows_bytes = (size_t)PyBytes_GET_SIZE(rows), size = (size_t)PyBytes_GET_SIZE(data);
    Packed *packed = result;
    *packed = (Packed){(uint8_t *)PyBytes_AS_STRING(data), (uint8_t *)PyBytes_AS_STRING(rows), size,
                       rows_bytes / sizeof(Row)};
    bool is_valid = rows_bytes % sizeof(Row) == 0;
    for (size_t i = 0; is_valid && i < packed->count; i++) {
        Row row = row_at(packed, i);
        is_valid = is_within(row.key, size) && is_within(row.value, size) && is_within(row.headers, size);
    }
    if (!is_valid) PyErr_SetString(PyExc_ValueError, "the rows do not match the data");
    return is_valid;
}

static PyObject *new_bytes(Field field) {
    return field.length < 0 ? Py_NewRef(Py_None) : PyBytes_FromStringAndSize((const char *)field.data, field.length);
}

static PyObject *new_headers(Field encoded) {
    Field name, value;
    Py_ssize_t count = 0;
    for (Cursor in = cursor_of(encoded); read_header(&in, &name, &value);) count++;
    PyObject *headers = PyTuple_New(count);
    Cursor in = cursor_of(encoded);
    for (Py_ssize_t i = 0; headers && read_header(&in, &name, &value); i++) {
        PyObject *text = PyUnicode_DecodeUTF8((const char *)name.data, name.length, "surrogateescape");
        PyObject *content = text ? new_bytes(value) : NULL, *pair = content ? PyTuple_Pack(2, text, content) : NULL;
        Py_XDECREF(text);
        Py_XDECREF(content);
        if (pair)
            PyTuple_SET_ITEM(headers, i, pair);
        else
            Py_CLEAR(headers);
    }
    return headers;
}

/* column_list(packed, column) -> list */
static PyObject *column_list(PyObject *module, PyObject *args) {
    Packed packed;
    int column;
    if (!PyArg_ParseTuple(args, "O&i", parse_packed, &packed, &column)) return NULL;
    if (column < OFFSETS || column > HEADERS) return PyErr_Format(PyExc_ValueError, "no list for column %d", column);
    PyObject *list = PyList_New((Py_ssize_t)packed.count);
    for (size_t i = 0; list && i < packed.count; i++) {
        Row row = row_at(&packed, i);
        PyObject *item = column <= TIMESTAMPS ? PyLong_FromLongLong(column == OFFSETS ? row.offset : row.timestamp_ms)
                         : column <= VALUES   ? new_bytes(field_at(&packed, column == KEYS ? row.key : row.value))
                                              : new_headers(field_at(&packed, row.headers));
        if (item)
            PyList_SET_ITEM(list, (Py_ssize_t)i, item);
        else
            Py_CLEAR(list);
    }
    return list;
}

typedef struct {
    Output validity, offsets, data;
    size_t count;
} Array;

static inline void append_offset(Array *array, size_t offset) { append(&array->offsets, &(int32_t){offset}, 4); }

static inline void append_binary(Array *array, Field field) {
    bool is_valid = field.length >= 0;
    if (array->count % 8 == 0) append(&array->validity, "", 1);
    if (is_valid && array->validity.at) array->validity.at[-1] |= 1 << array->count % 8;
    append(&array->data, field.data, size_of(field));
    append_offset(array, output_size(&array->data));
    array->count++;
}

static void fill_array(Array *array, const Packed *packed, int column) {
    size_t header_count = 0;
    Field name, value;
    for (size_t i = 0; i < packed->count; i++) {
        Row row = row_at(packed, i);
        Cursor in = cursor_of(field_at(packed, row.headers));
        if (column <= TIMESTAMPS) {
            append(&array->data, column == OFFSETS ? &row.offset : &row.timestamp_ms, sizeof(int64_t));
        } else if (column <= VALUES) {
            append_binary(array, field_at(packed, column == KEYS ? row.key : row.value));
        } else if (column == HEADERS) {
            while (read_header(&in, &name, &value)) header_count++;
            append_offset(array, header_count);
        } else {
            while (read_header(&in, &name, &value))
                append_binary(array, column == HEADER_NAMES ? name : value);
        }
    }
    if (column < HEADER_NAMES) array->count = packed->count;
}

/* arrow_buffers(packed, column) -> (length, validity, offsets, data) */
static PyObject *arrow_buffers(PyObject *module, PyObject *args) {
    Packed packed;
    int column;
    if (!PyArg_ParseTuple(args, "O&i", parse_packed, &packed, &column)) return NULL;
    if (column < OFFSETS || column > HEADER_VALUES) return PyErr_Format(PyExc_ValueError, "no column %d", column);
    size_t data_bytes = 0; /* an upper bound */
    for (size_t i = 0; i < packed.count; i++) {
        Row row = row_at(&packed, i);
        Span span = column == KEYS ? row.key : column == VALUES ? row.value : row.headers;
        data_bytes += column <= TIMESTAMPS ? sizeof(int64_t) : size_of(field_at(&packed, span));
    }
    if (data_bytes > INT32_MAX) return PyErr_Format(PyExc_OverflowError, "the column exceeds 2 GiB");
    Array array = {0};
    size_t expected_count = column < HEADER_NAMES ? packed.count : data_bytes / 8;
    reserve(&array.validity, expected_count / 8);
    reserve(&array.offsets, 4 * (expected_count + 1));
    reserve(&array.data, data_bytes);
    append_offset(&array, 0);
    Py_BEGIN_ALLOW_THREADS
    fill_array(&array, &packed, column);
    Py_END_ALLOW_THREADS
    return Py_BuildValue("nNNN", (Py_ssize_t)array.count, finish_output(&array.validity), finish_output(&array.offsets),
                         finish_output(&array.data));
}

/* summarize_packed(packed) -> the fields of `Summary` in packed_records.py */
static PyObject *summarize_packed(PyObject *module, PyObject *args) {
    enum { MIN_RECORD_BYTES = 7 };
    Packed packed;
    if (!PyArg_ParseTuple(args, "O&", parse_packed, &packed)) return NULL;
    if (!packed.count) return PyErr_Format(PyExc_ValueError, "no records");
    Row first = row_at(&packed, 0);
    long long size_bytes = 0, smallest_ms = INT64_MAX, largest_ms = INT64_MIN;
    bool has_keys = true, is_dense = true;
    for (size_t i = 0; i < packed.count; i++) {
        Row row = row_at(&packed, i);
        Field name, value;
        size_bytes += MIN_RECORD_BYTES + size_of(field_at(&packed, row.key)) + size_of(field_at(&packed, row.value));
        for (Cursor in = cursor_of(field_at(&packed, row.headers)); read_header(&in, &name, &value);)
            size_bytes += size_of(name) + size_of(value);
        smallest_ms = Py_MIN(smallest_ms, row.timestamp_ms);
        largest_ms = Py_MAX(largest_ms, row.timestamp_ms);
        has_keys &= row.key.length >= 0;
        is_dense &= (uint64_t)row.offset - (uint64_t)first.offset == i;
    }
    return Py_BuildValue("LLLLNN", size_bytes, (long long)first.timestamp_ms, smallest_ms, largest_ms,
                         PyBool_FromLong(has_keys), PyBool_FromLong(is_dense));
}

enum { MAX_VARINT_BYTES = 10, MAX_RECORD_OVERHEAD_BYTES = 1 + 6 * MAX_VARINT_BYTES };

static inline uint8_t *write_varint(uint8_t *at, int64_t number) {
    uint64_t rest = (uint64_t)number << 1 ^ (uint64_t)(number >> 63);
    for (; rest > 0x7f; rest >>= 7) *at++ = (uint8_t)(rest | 0x80);
    *at++ = (uint8_t)rest;
    return at;
}

static void append_record(Output *out, const Packed *packed, size_t index, int64_t base_ms) {
    Row row = row_at(packed, index);
    Field fields[] = {field_at(packed, row.key), field_at(packed, row.value), field_at(packed, row.headers)};
    Field name, value;
    int64_t header_count = 0;
    for (Cursor in = cursor_of(fields[2]); read_header(&in, &name, &value);) header_count++;
    /* The varints before each field are written first, because the record starts with its length. */
    uint8_t varints[MAX_RECORD_OVERHEAD_BYTES] = {0}, *ends[4] = {varints}, length[MAX_VARINT_BYTES];
    uint8_t *at = write_varint(varints + 1, (int64_t)((uint64_t)row.timestamp_ms - (uint64_t)base_ms));
    ends[1] = write_varint(write_varint(at, (int64_t)index), fields[0].length);
    ends[2] = write_varint(ends[1], fields[1].length);
    ends[3] = write_varint(ends[2], header_count);
    size_t size = (size_t)(ends[3] - varints) + size_of(fields[0]) + size_of(fields[1]) + size_of(fields[2]);
    append(out, length, (size_t)(write_varint(length, (int64_t)size) - length));
    for (int i = 0; i < 3; i++) {
        append(out, ends[i], (size_t)(ends[i + 1] - ends[i]));
        append(out, fields[i].data, size_of(fields[i]));
    }
}

/* encode_packed(packed, base_ms) -> the uncompressed payload of a batch, with offset deltas from 0 */
static PyObject *encode_packed(PyObject *module, PyObject *args) {
    Packed packed;
    long long base_ms;
    if (!PyArg_ParseTuple(args, "O&L", parse_packed, &packed, &base_ms)) return NULL;
    size_t max_bytes = 0;
    for (size_t i = 0; i < packed.count; i++) {
        Row row = row_at(&packed, i);
        max_bytes += (size_t)MAX_RECORD_OVERHEAD_BYTES + row.key.length + row.value.length + row.headers.length;
    }
    Output out = {0};
    reserve(&out, max_bytes);
    Py_BEGIN_ALLOW_THREADS
    for (size_t i = 0; i < packed.count; i++) append_record(&out, &packed, i, base_ms);
    Py_END_ALLOW_THREADS
    return finish_output(&out);
}

PyMethodDef packed_methods[] = {
    {"column_list", column_list, METH_VARARGS},
    {"arrow_buffers", arrow_buffers, METH_VARARGS},
    {"summarize_packed", summarize_packed, METH_VARARGS},
    {"encode_packed", encode_packed, METH_VARARGS},
    {NULL},
};
