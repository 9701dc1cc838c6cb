/* Scans of batches and records for uploads, remote reads, verification, produce validation and compaction. */
#include "batches.h"
#include "decompress.h"
#include "output.h"

/* Releases the GIL once there is enough work. Getting it back can take milliseconds, and a scan may stop at once. */
static void release_gil(PyThreadState **state, int64_t work_bytes) {
    if (!*state && work_bytes >= 64 * 1024) *state = PyEval_SaveThread();
}

static void acquire_gil(PyThreadState *state) {
    if (state) PyEval_RestoreThread(state);
}

static Cursor cursor_of_buffer(const Py_buffer *buffer) {
    return (Cursor){buffer->buf, (const uint8_t *)buffer->buf + buffer->len};
}

/* Appends a value for the batch before `rest`. The first call reserves space as if all batches had that size. */
static inline void append_for_batch(Output *out, const void *value, size_t size, const Batch *batch, Cursor rest) {
    if (!out->start) reserve(out, size * (size_t)(1 + (rest.end - rest.at) / batch->size_bytes));
    append(out, value, size);
}

/* An "O&" converter for a bound. It is clamped to 64 bits, like the values that are compared with it. */
static int parse_bound(PyObject *number, void *out) {
    int overflow;
    long long value = PyLong_AsLongLongAndOverflow(number, &overflow);
    *(int64_t *)out = overflow > 0 ? INT64_MAX : overflow < 0 ? INT64_MIN : value;
    return !PyErr_Occurred();
}

/* An "O&" converter for the position of a buffer in its segment. Adding a buffer's length to it cannot overflow. */
static int parse_position(PyObject *number, void *out) {
    if (!parse_bound(number, out)) return 0;
    if (*(uint64_t *)out > INT64_MAX / 2) PyErr_SetString(PyExc_ValueError, "the position is out of range");
    return !PyErr_Occurred();
}

/* -- batches -- */

PyDoc_STRVAR(walk_batches_doc,
             "walk_batches(buffer, origin, floor, ceiling, /) -> bytes\n\n"
             "Check the leading v2 batches of a buffer, whose offsets must ascend within [floor, ceiling). Stop\n"
             "before the first one that is incomplete or invalid. Return 15 int64 for each: the fields of\n"
             "BatchHeader, the next offset, and the position after the batch, to which origin is added.");

static PyObject *walk_batches(PyObject *module, PyObject *args) {
    Py_buffer buffer;
    int64_t position, floor, ceiling;
    if (!PyArg_ParseTuple(args, "y*O&O&O&", &buffer, parse_position, &position, parse_bound, &floor, parse_bound,
                          &ceiling))
        return NULL;
    Cursor in = cursor_of_buffer(&buffer);
    Output rows = {0};
    PyThreadState *state = NULL;
    for (Batch batch; read_batch(&in, floor, ceiling, &batch); floor = batch.next_offset) {
        release_gil(&state, buffer.len - (in.end - in.at));
        position += batch.size_bytes;
        append_for_batch(&rows, &(BatchRow){batch, position}, sizeof(BatchRow), &batch, in);
    }
    acquire_gil(state);
    PyBuffer_Release(&buffer);
    return finish_output(&rows);
}

PyDoc_STRVAR(skip_regular_batches_doc,
             "skip_regular_batches(buffer, position, offset, ceiling, epoch, largest_ms, /)\n\n"
             "The loop of FastScan._skip_regular. An epoch of None matches any. Return the new position, offset and\n"
             "largest_ms, then as int64 arrays the three columns of ScannedBatches and the transactional producers.");

static PyObject *skip_regular_batches(PyObject *module, PyObject *args) {
    Py_buffer buffer;
    PyObject *expected_epoch;
    int64_t position, offset, ceiling, epoch = -1, producer_id = -1;
    long long largest_ms;
    if (!PyArg_ParseTuple(args, "y*O&O&O&OL", &buffer, parse_position, &position, parse_bound, &offset, parse_bound,
                          &ceiling, &expected_epoch, &largest_ms))
        return NULL;
    if (expected_epoch != Py_None && !parse_bound(expected_epoch, &epoch)) return PyBuffer_Release(&buffer), NULL;
    Cursor in = cursor_of_buffer(&buffer);
    Output positions = {0}, bases = {0}, earlier_ms = {0}, producers = {0};
    PyThreadState *state = NULL;
    for (Batch batch; read_batch(&in, offset, ceiling, &batch); offset = batch.next_offset) {
        release_gil(&state, buffer.len - (in.end - in.at));
        if (batch.base_offset != offset || batch.attributes & BATCH_CONTROL || batch.count <= batch.last_offset_delta ||
            (expected_epoch != Py_None && batch.leader_epoch != epoch && batch.leader_epoch != -1))
            break;
        append_for_batch(&positions, &position, sizeof position, &batch, in);
        append_for_batch(&bases, &offset, sizeof offset, &batch, in);
        append_for_batch(&earlier_ms, &largest_ms, sizeof largest_ms, &batch, in);
        if (batch.attributes & BATCH_TRANSACTIONAL && (!producers.start || batch.producer_id != producer_id)) {
            producer_id = batch.producer_id;
            append_for_batch(&producers, &producer_id, sizeof producer_id, &batch, in);
        }
        largest_ms = Py_MAX(largest_ms, batch.max_timestamp_ms);
        position += batch.size_bytes;
    }
    acquire_gil(state);
    PyBuffer_Release(&buffer);
    return Py_BuildValue("LLLNNNN", (long long)position, (long long)offset, largest_ms, finish_output(&positions),
                         finish_output(&bases), finish_output(&earlier_ms), finish_output(&producers));
}

static int64_t int64_at(const Py_buffer *array, Py_ssize_t index) {
    int64_t value;
    memcpy(&value, (const char *)array->buf + 8 * index, sizeof value);
    return value;
}

PyDoc_STRVAR(entries_match_doc,
             "entries_match(keys, values, entry_keys, limits, origin, exact, /) -> bool\n\n"
             "Compare index entries with a table. Both are pairs of int64 arrays with ascending keys. The last row\n"
             "whose key is at most an entry's, or equal to it if exact, must have a value of at most origin + limit.");

static PyObject *entries_match(PyObject *module, PyObject *args) {
    Py_buffer keys, values, entry_keys, limits;
    int64_t origin, limit;
    int exact;
    if (!PyArg_ParseTuple(args, "y*y*y*y*O&p", &keys, &values, &entry_keys, &limits, parse_bound, &origin, &exact))
        return NULL;
    bool match = keys.len == values.len && entry_keys.len == limits.len;
    for (Py_ssize_t entry = 0, row = -1; match && entry < limits.len / 8; entry++) {
        int64_t key = int64_at(&entry_keys, entry);
        while (row + 1 < keys.len / 8 && int64_at(&keys, row + 1) <= key) row++;
        match = row >= 0 && (!exact || int64_at(&keys, row) == key) &&
                !__builtin_add_overflow(origin, int64_at(&limits, entry), &limit) && int64_at(&values, row) <= limit;
    }
    PyBuffer_Release(&keys), PyBuffer_Release(&values), PyBuffer_Release(&entry_keys), PyBuffer_Release(&limits);
    return PyBool_FromLong(match);
}

/* -- timestamps, for uploads and produce validation -- */

typedef struct {
    int64_t smallest_ms, largest_ms, plain_bytes;
    bool has_keys, is_dense;
} RecordSummary;

/* Returns false unless the payload is exactly `count` valid records, and at least one. */
static bool summarize_payload(Codecs *codecs, int codec, Cursor payload, int64_t count, int64_t base_ms,
                              RecordSummary *out) {
    Cursor in;
    Record record;
    if (count < 1 || !decompress(codecs, codec, payload, &in)) return false;
    *out = (RecordSummary){INT64_MAX, INT64_MIN, in.end - in.at, true, true};
    for (int64_t number = 0, time_ms; number < count; number++) {
        if (!read_record(&in, &record) || __builtin_add_overflow(base_ms, record.timestamp_delta, &time_ms))
            return false;
        out->smallest_ms = Py_MIN(out->smallest_ms, time_ms);
        out->largest_ms = Py_MAX(out->largest_ms, time_ms);
        out->has_keys &= record.key.length >= 0;
        out->is_dense &= record.offset_delta == number;
    }
    return in.at == in.end;
}

/* The cost of a timestamp scan, in the units of smallest_timestamp.py. */
enum { RECORD_WORK = 16, COMPRESSED_BATCH_WORK = 2048 };

static int64_t work_of(int codec, int64_t count, int64_t plain_bytes) {
    return RECORD_WORK * count + (codec ? COMPRESSED_BATCH_WORK + plain_bytes : 0);
}

PyDoc_STRVAR(summarize_records_doc,
             "summarize_records(payload, codec, count, base_ms, limit_bytes, /)\n\n"
             "Return the fields of RecordSummary in _batch_walk.py. Return None if the payload is unusual, or larger\n"
             "than limit_bytes before or after decompression.");

static PyObject *summarize_records(PyObject *module, PyObject *args) {
    Py_buffer payload;
    int codec, count;
    long long base_ms;
    Py_ssize_t limit_bytes;
    if (!PyArg_ParseTuple(args, "y*iiLn", &payload, &codec, &count, &base_ms, &limit_bytes)) return NULL;
    Codecs codecs = {.limit_bytes = Py_MAX(limit_bytes, 1)};
    RecordSummary found;
    PyThreadState *state = NULL;
    release_gil(&state, payload.len);
    bool is_usual = summarize_payload(&codecs, codec, cursor_of_buffer(&payload), count, base_ms, &found);
    free_codecs(&codecs);
    acquire_gil(state);
    PyBuffer_Release(&payload);
    if (!is_usual) Py_RETURN_NONE;
    return Py_BuildValue("LLNNL", (long long)found.smallest_ms, (long long)found.largest_ms,
                         PyBool_FromLong(found.has_keys), PyBool_FromLong(found.is_dense),
                         (long long)work_of(codec, count, found.plain_bytes));
}

typedef struct {
    long long size_bytes, next_offset, batches, records, attributes, largest_ms, largest_at, smallest_ms, work;
} BatchSummary;

/* SmallestTimestampScan.add_batch for a data batch. Returns false unless every record has a timestamp. */
static bool scan_timestamps(Codecs *codecs, const Batch *batch, const uint8_t *end, int64_t max_work,
                            BatchSummary *out) {
    int64_t max_ms = batch->max_timestamp_ms, base_ms = batch->base_timestamp_ms, work = 0;
    RecordSummary found = {.smallest_ms = max_ms};
    if (!batch->count) return true;
    if (max_ms < 0 || lacks_max_timestamp(batch)) return false;
    if (!(batch->attributes & BATCH_LOG_APPEND_TIME) && !(batch->count == 1 && base_ms == max_ms)) {
        int codec = batch->attributes & BATCH_CODEC;
        Cursor payload = {end - batch->size_bytes + BATCH_HEADER_BYTES, end};
        if (out->work >= max_work || !summarize_payload(codecs, codec, payload, batch->count, base_ms, &found))
            return false;
        work = work_of(codec, batch->count, found.plain_bytes);
        if (found.smallest_ms < 0 || work > max_work - out->work) return false;
    }
    out->work += work;
    out->smallest_ms = out->smallest_ms < 0 ? found.smallest_ms : Py_MIN(out->smallest_ms, found.smallest_ms);
    return true;
}

PyDoc_STRVAR(summarize_batches_doc,
             "summarize_batches(buffer, floor, ceiling, epoch, max_work, /)\n\n"
             "Like walk_batches, but return the fields of BatchSummary in _batch_walk.py, and also stop before a\n"
             "control batch or a later leader epoch. Unless max_work is negative, find the smallest timestamp too.");

static PyObject *summarize_batches(PyObject *module, PyObject *args) {
    Py_buffer buffer;
    int64_t floor, ceiling, epoch, max_work;
    if (!PyArg_ParseTuple(args, "y*O&O&O&O&", &buffer, parse_bound, &floor, parse_bound, &ceiling, parse_bound, &epoch,
                          parse_bound, &max_work))
        return NULL;
    Cursor in = cursor_of_buffer(&buffer);
    Codecs codecs = {0};
    BatchSummary sum = {.next_offset = floor, .largest_ms = INT64_MIN, .smallest_ms = -1};
    PyThreadState *state = NULL;
    for (Batch batch; read_batch(&in, sum.next_offset, ceiling, &batch); sum.next_offset = batch.next_offset) {
        release_gil(&state, sum.size_bytes + sum.work + batch.size_bytes);
        if (batch.attributes & BATCH_CONTROL || batch.leader_epoch > epoch ||
            (max_work >= 0 && !scan_timestamps(&codecs, &batch, in.at, max_work, &sum)))
            break;
        if (batch.max_timestamp_ms > sum.largest_ms)
            sum.largest_ms = batch.max_timestamp_ms, sum.largest_at = sum.size_bytes;
        sum.size_bytes += batch.size_bytes;
        sum.batches++;
        sum.records += batch.count;
        sum.attributes |= batch.attributes;
    }
    free_codecs(&codecs);
    acquire_gil(state);
    PyBuffer_Release(&buffer);
    return Py_BuildValue("LLLLLLLLL", sum.size_bytes, sum.next_offset, sum.batches, sum.records, sum.attributes,
                         sum.largest_ms, sum.largest_at, sum.smallest_ms, sum.work);
}

/* -- compaction -- */

PyDoc_STRVAR(decompress_payload_doc, "decompress_payload(payload, codec, /)\n\n"
                                     "Return the records of a batch, or None if they are unusual or large.");

static PyObject *decompress_payload(PyObject *module, PyObject *args) {
    Py_buffer payload;
    int codec;
    if (!PyArg_ParseTuple(args, "y*i", &payload, &codec)) return NULL;
    Codecs codecs = {0};
    Cursor plain;
    PyThreadState *state = NULL;
    release_gil(&state, payload.len);
    bool is_usual = decompress(&codecs, codec, cursor_of_buffer(&payload), &plain);
    acquire_gil(state);
    PyObject *result =
        is_usual ? PyBytes_FromStringAndSize((const char *)plain.at, plain.end - plain.at) : Py_NewRef(Py_None);
    free_codecs(&codecs);
    PyBuffer_Release(&payload);
    return result;
}

/* The reference in raw_records.py refuses a negative offset delta, and sees a tombstone only in the shortest varint. */
static bool read_cleanable_record(Cursor *in, Record *out) {
    return read_record(in, out) && out->offset_delta >= 0 &&
           (out->value.length >= 0 || out->value.data - out->key.data == Py_MAX(out->key.length, 0) + 1);
}

/* Appends a new reference, which is NULL after an error. */
static bool append_new(PyObject *list, PyObject *item) {
    bool appended = item && PyList_Append(list, item) == 0;
    Py_XDECREF(item);
    return appended;
}

PyDoc_STRVAR(extract_keys_doc, "extract_keys(payload, count, /)\n\n"
                               "Return the fields of BatchKeys, or None if a record has no key or is unusual.");

static PyObject *extract_keys(PyObject *module, PyObject *args) {
    Py_buffer payload;
    int count, number = 0, longest = 0;
    if (!PyArg_ParseTuple(args, "y*i", &payload, &count)) return NULL;
    Cursor in = cursor_of_buffer(&payload);
    PyObject *keys = PyList_New(0);
    bool dense = true, tombstones = false;
    for (Record record; keys && number < count; number++) {
        if (!read_cleanable_record(&in, &record) || record.key.length < 0 ||
            !append_new(keys, PyBytes_FromStringAndSize((const char *)record.key.data, record.key.length)))
            break;
        longest = Py_MAX(longest, record.key.length);
        dense &= record.offset_delta == number;
        tombstones |= record.value.length < 0;
    }
    PyObject *result = PyErr_Occurred()                     ? NULL
                       : number != count || in.at != in.end ? Py_NewRef(Py_None)
                       : Py_BuildValue("OiNN", keys, longest, PyBool_FromLong(dense), PyBool_FromLong(tombstones));
    Py_XDECREF(keys);
    PyBuffer_Release(&payload);
    return result;
}

/* Reads the record at the cursor as a RawRecord. Returns NULL without an exception if it is unusual. */
static PyObject *read_raw_record(Cursor *in, const uint8_t *payload) {
    Cursor head = *in;
    Py_ssize_t begin = in->at - payload;
    Record record;
    int64_t skipped;
    if (!read_cleanable_record(in, &record) || !read_varint(&head, 32, &skipped) || head.at++ == head.end ||
        !read_varint(&head, 64, &skipped))
        return NULL;
    return Py_BuildValue("iLy#Nnnn", record.offset_delta, (long long)record.timestamp_delta,
                         record.key.length < 0 ? NULL : record.key.data, (Py_ssize_t)record.key.length,
                         PyBool_FromLong(record.value.length >= 0), begin, head.at - payload, in->at - payload);
}

PyDoc_STRVAR(parse_raw_records_doc,
             "parse_raw_records(payload, numbers, /)\n\n"
             "Return the RawRecords with the ascending indexes in the iterable numbers, and the position after the\n"
             "last one. Return None if a record is unusual.");

static PyObject *parse_raw_records(PyObject *module, PyObject *args) {
    Py_buffer payload;
    PyObject *numbers, *item;
    if (!PyArg_ParseTuple(args, "y*O", &payload, &numbers)) return NULL;
    Cursor in = cursor_of_buffer(&payload);
    PyObject *iterator = PyObject_GetIter(numbers), *records = iterator ? PyList_New(0) : NULL;
    bool is_usual = records != NULL;
    for (int64_t next = 0, number; is_usual && (item = PyIter_Next(iterator)); next++) {
        is_usual = parse_bound(item, &number);
        Py_DECREF(item);
        for (Field skipped; is_usual && next < number; next++)
            is_usual = read_field(&in, &skipped) && skipped.length >= 0;
        is_usual = is_usual && next == number && append_new(records, read_raw_record(&in, payload.buf));
    }
    PyObject *result = PyErr_Occurred() ? NULL
                       : is_usual       ? Py_BuildValue("On", records, in.at - (const uint8_t *)payload.buf)
                                        : Py_NewRef(Py_None);
    Py_XDECREF(iterator);
    Py_XDECREF(records);
    PyBuffer_Release(&payload);
    return result;
}

PyMethodDef scan_methods[] = {
    {"walk_batches", walk_batches, METH_VARARGS, walk_batches_doc},
    {"skip_regular_batches", skip_regular_batches, METH_VARARGS, skip_regular_batches_doc},
    {"entries_match", entries_match, METH_VARARGS, entries_match_doc},
    {"summarize_records", summarize_records, METH_VARARGS, summarize_records_doc},
    {"summarize_batches", summarize_batches, METH_VARARGS, summarize_batches_doc},
    {"decompress_payload", decompress_payload, METH_VARARGS, decompress_payload_doc},
    {"extract_keys", extract_keys, METH_VARARGS, extract_keys_doc},
    {"parse_raw_records", parse_raw_records, METH_VARARGS, parse_raw_records_doc},
    {NULL},
};
