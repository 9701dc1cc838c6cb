/* Finds the batches that a read needs (segment_reader.py), and packs their selected records (batch_decoder.py). */
#include "batches.h"
#include "decompress.h"
#include "packed.h"

enum { MAX_RECORDS = 100000 };
/* A call cannot be interrupted, so it returns after this many decompressed bytes even if the filter drops them all. */
enum { MAX_SCANNED_BYTES = 64 << 20 };

typedef struct {
    int64_t producer_id, marker_offset, first_offset;
} Abort;

typedef struct {
    long long stop, gaps_below, since_ms, horizon_ms, plausible_ms, decided_below;
    const char *aborts; /* sorted */
    Py_ssize_t aborts_bytes;
} Rules;

static bool may_match(const Batch *batch, int64_t since_ms) {
    return (batch->max_timestamp_ms >= since_ms || lacks_max_timestamp(batch)) && batch->count &&
           !(batch->attributes & BATCH_CONTROL);
}

static bool is_aborted(const Batch *batch, const Rules *rules) {
    bool result = false;
    for (size_t low = 0, high = (size_t)rules->aborts_bytes / sizeof(Abort); low < high;) {
        size_t middle = (low + high) / 2;
        Abort entry;
        memcpy(&entry, rules->aborts + middle * sizeof entry, sizeof entry);
        bool is_same = entry.producer_id == batch->producer_id;
        if (is_same ? entry.marker_offset < batch->base_offset : entry.producer_id < batch->producer_id)
            low = middle + 1;
        else
            high = middle, result = is_same && entry.first_offset <= batch->base_offset;
    }
    return result;
}

/* Returns whether the batch, which precedes the cursor, needs no decision of the Python code. */
static bool is_plain(const Batch *batch, Cursor after, int64_t floor, const Rules *rules) {
    /* The CRC does not cover the offset, so the next batch must confirm a jump. */
    if (batch->base_offset > floor && (batch->base_offset > rules->gaps_below || after.end - after.at < 8 ||
                                       integer_at(after.at, 8) < batch->next_offset))
        return false;
    if (batch->count <= batch->last_offset_delta && batch->base_offset >= rules->gaps_below) return false;
    if (batch->attributes & BATCH_CONTROL) return true;
    if (rules->horizon_ms <= batch->max_timestamp_ms && batch->max_timestamp_ms <= rules->plausible_ms) return false;
    return !(batch->attributes & BATCH_TRANSACTIONAL) || batch->base_offset < rules->decided_below ||
           !may_match(batch, rules->since_ms);
}

/* find_batches(data, position, max_bytes, floor, rules) -> (entries, size in bytes, next offset) */
static PyObject *find_batches(PyObject *module, PyObject *args) {
    PyObject *data;
    Py_ssize_t first, max_bytes;
    long long floor;
    Rules rules;
    if (!PyArg_ParseTuple(args, "SnnL(LLLLLLy#)", &data, &first, &max_bytes, &floor, &rules.stop, &rules.gaps_below,
                          &rules.since_ms, &rules.horizon_ms, &rules.plausible_ms, &rules.decided_below, &rules.aborts,
                          &rules.aborts_bytes))
        return NULL;
    if (first < 0 || first > PyBytes_GET_SIZE(data)) return PyErr_Format(PyExc_ValueError, "invalid position");
    const uint8_t *start = (uint8_t *)PyBytes_AS_STRING(data);
    Cursor in = {start + first, start + PyBytes_GET_SIZE(data)};
    BatchRow entry = {.position = first};
    Batch *batch = &entry.batch;
    Output entries = {0};
    reserve(&entries, (size_t)Py_MAX(0, Py_MIN(max_bytes, in.end - in.at)) / 2);
    Py_BEGIN_ALLOW_THREADS
    while (entry.position - first < max_bytes && read_batch(&in, floor, rules.stop, batch) &&
           is_plain(batch, in, floor, &rules)) {
        if (may_match(batch, rules.since_ms) && !(batch->attributes & BATCH_TRANSACTIONAL && is_aborted(batch, &rules)))
            append(&entries, &entry, sizeof entry);
        entry.position = in.at - start, floor = batch->next_offset;
    }
    Py_END_ALLOW_THREADS
    return Py_BuildValue("NnL", finish_output(&entries), (Py_ssize_t)entry.position - first, floor);
}

typedef struct {
    long long start, stop, first_ms, last_ms;
    PyObject *key, *substring; /* bytes or None */
    PyObject *headers;         /* a tuple of bytes: a name, its value, the next name and so on */
} Filter;

static inline bool equals(Field field, PyObject *bytes) {
    return field.length == PyBytes_GET_SIZE(bytes) && !memcmp(field.data, PyBytes_AS_STRING(bytes), size_of(field));
}

static bool has_header(Cursor in, PyObject *wanted_name, PyObject *wanted_value) {
    for (Field name, value; read_header(&in, &name, &value);)
        if (equals(name, wanted_name) && equals(value, wanted_value)) return true;
    return false;
}

static inline bool is_selected(const Record *record, const Row *row, const Filter *filter) {
    if (row->offset < filter->start || row->offset >= filter->stop) return false;
    if (row->timestamp_ms < filter->first_ms || row->timestamp_ms > filter->last_ms) return false;
    if (filter->key != Py_None && !equals(record->key, filter->key)) return false;
    PyObject *wanted = filter->headers;
    for (Py_ssize_t i = 0; i + 1 < PyTuple_GET_SIZE(wanted); i += 2)
        if (!has_header(record->headers, PyTuple_GET_ITEM(wanted, i), PyTuple_GET_ITEM(wanted, i + 1))) return false;
    return filter->substring == Py_None ||
           memmem(record->value.data, size_of(record->value), PyBytes_AS_STRING(filter->substring),
                  (size_t)PyBytes_GET_SIZE(filter->substring));
}

static bool pack_batch(const Batch *batch, Cursor in, const Filter *filter, Output *data, Output *rows) {
    for (int64_t i = 0; i < batch->count; i++) {
        Record record;
        Row row = {.timestamp_ms = batch->max_timestamp_ms};
        if (!read_record(&in, &record) || record.offset_delta < 0 || record.offset_delta > batch->last_offset_delta ||
            __builtin_add_overflow(batch->base_offset, record.offset_delta, &row.offset) ||
            (!(batch->attributes & BATCH_LOG_APPEND_TIME) &&
             __builtin_add_overflow(batch->base_timestamp_ms, record.timestamp_delta, &row.timestamp_ms)))
            return false;
        if (!is_selected(&record, &row, filter)) continue;
        const uint8_t *first = record.key.data;
        uint32_t at = (uint32_t)output_size(data);
        row.key = (Span){at, record.key.length};
        row.value = (Span){at + (uint32_t)(record.value.data - first), record.value.length};
        row.headers = (Span){at + (uint32_t)(record.headers.at - first), (int32_t)(in.at - record.headers.at)};
        append(data, first, (size_t)(in.at - first));
        append(rows, &row, sizeof row);
    }
    return in.at == in.end;
}

static bool unpack_entry(const BatchRow *entry, Field source, Codecs *codecs, Cursor *plain) {
    const Batch *batch = &entry->batch;
    if (batch->magic != 2 || batch->count < 0 || batch->count > MAX_RECORDS || entry->position < 0 ||
        batch->size_bytes < BATCH_HEADER_BYTES || batch->size_bytes > source.length - entry->position)
        return false;
    const uint8_t *start = source.data + entry->position;
    Cursor payload = {start + BATCH_HEADER_BYTES, start + batch->size_bytes};
    return decompress(codecs, batch->attributes & BATCH_CODEC, payload, plain);
}

/* decode_batches(data, entries, index, max_bytes, filter) -> (packed, next index)
 *
 * Starts at the entry `index`. Stops when the result has `max_bytes`, or before a batch that is left to Python. */
static PyObject *decode_batches(PyObject *module, PyObject *args) {
    PyObject *source, *entries;
    Py_ssize_t index, max_bytes;
    Filter filter;
    if (!PyArg_ParseTuple(args, "SSnn(LLLLOOO!)", &source, &entries, &index, &max_bytes, &filter.start, &filter.stop,
                          &filter.first_ms, &filter.last_ms, &filter.key, &filter.substring, &PyTuple_Type,
                          &filter.headers))
        return NULL;
    bool is_valid = index >= 0 && max_bytes > 0 && max_bytes <= 1 << 30 && PyBytes_GET_SIZE(source) <= INT32_MAX &&
                    PyTuple_Check(PyTuple_GET_ITEM(args, 4)) && (filter.key == Py_None || PyBytes_Check(filter.key)) &&
                    (filter.substring == Py_None || PyBytes_Check(filter.substring));
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(filter.headers); i++)
        is_valid &= PyBytes_Check(PyTuple_GET_ITEM(filter.headers, i));
    if (!is_valid) return PyErr_Format(PyExc_ValueError, "invalid index, size or filter");
    Field batches = {(uint8_t *)PyBytes_AS_STRING(source), (int32_t)PyBytes_GET_SIZE(source)};
    Output data = {0}, rows = {0};
    Codecs codecs = {0};
    reserve(&data, (size_t)max_bytes);
    reserve(&rows, (size_t)max_bytes / 4);
    Py_BEGIN_ALLOW_THREADS
    for (size_t scanned_bytes = 0; index < PyBytes_GET_SIZE(entries) / (Py_ssize_t)sizeof(BatchRow); index++) {
        size_t data_bytes = output_size(&data), rows_bytes = output_size(&rows);
        if (data_bytes + rows_bytes >= (size_t)max_bytes || scanned_bytes >= MAX_SCANNED_BYTES) break;
        BatchRow entry;
        Cursor plain;
        memcpy(&entry, PyBytes_AS_STRING(entries) + index * sizeof entry, sizeof entry);
        if (!unpack_entry(&entry, batches, &codecs, &plain)) break;
        if (!pack_batch(&entry.batch, plain, &filter, &data, &rows)) {
            if (data.start && rows.start) data.at = data.start + data_bytes, rows.at = rows.start + rows_bytes;
            break;
        }
        scanned_bytes += (size_t)(plain.end - plain.at);
    }
    free_codecs(&codecs);
    Py_END_ALLOW_THREADS
    return Py_BuildValue("(NN)n", finish_output(&data), finish_output(&rows), index);
}

PyMethodDef reader_methods[] = {
    {"find_batches", find_batches, METH_VARARGS}, {"decode_batches", decode_batches, METH_VARARGS}, {NULL}};
