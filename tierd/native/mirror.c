/* The passes over the batches of a Fetch response that a mirror appends, and over those from the WAL. */
#include "batches.h"
#include "output.h"

enum { LEADER_EPOCH_AT = 12, MIN_BATCH_BYTES = 26 };

PyDoc_STRVAR(frame_batches_doc, "frame_batches(buffer, /)\n\n"
                                "The loop of find_last_whole_batch in batch_walk.py.");

static PyObject *frame_batches(PyObject *module, PyObject *args) {
    Py_buffer buffer;
    if (!PyArg_ParseTuple(args, "y*", &buffer)) return NULL;
    Py_ssize_t start = 0, stop = 0;
    while (buffer.len - stop >= MIN_BATCH_BYTES) {
        int64_t size_bytes = integer_at((const uint8_t *)buffer.buf + stop + 8, 4) + BATCH_LENGTH_END;
        if (size_bytes < MIN_BATCH_BYTES || size_bytes > buffer.len - stop) break;
        start = stop;
        stop += size_bytes;
    }
    PyBuffer_Release(&buffer);
    return Py_BuildValue("nn", start, stop);
}

/* The state of an IndexBuilder, and its new entries. */
typedef struct {
    long long base, position, interval_bytes, since_bytes, max_timestamp_ms, max_offset, indexed_ms;
    Output relatives, positions, timestamps, offsets;
} Indexes;

/* Entries are more than an interval apart, so none of them has to wait for the GIL after this. */
static void reserve_entries(Indexes *indexes, Py_ssize_t size_bytes) {
    size_t count = 1 + size_bytes / Py_MAX(indexes->interval_bytes, BATCH_HEADER_BYTES);
    reserve(&indexes->relatives, count * sizeof(uint32_t));
    reserve(&indexes->positions, count * sizeof(uint32_t));
    reserve(&indexes->timestamps, count * sizeof(int64_t));
    reserve(&indexes->offsets, count * sizeof(int64_t));
}

/* IndexBuilder.note */
static void index_batch(Indexes *indexes, const Batch *batch) {
    int64_t last_offset = batch->next_offset - 1;
    if (batch->max_timestamp_ms > indexes->max_timestamp_ms) {
        indexes->max_timestamp_ms = batch->max_timestamp_ms;
        indexes->max_offset = last_offset;
    }
    if (indexes->since_bytes > indexes->interval_bytes) {
        append(&indexes->relatives, &(uint32_t){last_offset - indexes->base}, sizeof(uint32_t));
        append(&indexes->positions, &(uint32_t){indexes->position}, sizeof(uint32_t));
        if (indexes->max_timestamp_ms > indexes->indexed_ms) {
            indexes->indexed_ms = indexes->max_timestamp_ms;
            append(&indexes->timestamps, &indexes->max_timestamp_ms, sizeof(int64_t));
            append(&indexes->offsets, &indexes->max_offset, sizeof(int64_t));
        }
        indexes->since_bytes = 0;
    }
    indexes->since_bytes += batch->size_bytes;
    indexes->position += batch->size_bytes;
}

/* Records a batch as a pair of producer id and position. It replaces the last pair if that has the same producer. */
static void note_producer(Output *pairs, int64_t producer_id, int64_t position) {
    int64_t pair[] = {producer_id, position};
    if (output_size(pairs) && !memcmp(pairs->at - sizeof pair, pair, sizeof *pair)) pairs->at -= sizeof pair;
    append(pairs, pair, sizeof pair);
}

static bool is_plain(const Batch *batch, int64_t offset) {
    return batch->base_offset == offset && batch->count == batch->last_offset_delta + 1 &&
           !(batch->attributes & (BATCH_TRANSACTIONAL | BATCH_CONTROL)) && !lacks_max_timestamp(batch);
}

PyDoc_STRVAR(prepare_plain_run_doc,
             "prepare_plain_run(buffer, offset, epoch, base, position, interval_bytes, since_bytes, max_timestamp_ms,\n"
             "                  max_offset, indexed_ms, /)\n\n"
             "Check the leading plain batches from offset on, set their leader epoch, and build their index entries\n"
             "for a position in the segment with this base offset. Return the fields of PlainRun in plain_run.py.");

static PyObject *prepare_plain_run(PyObject *module, PyObject *args) {
    Py_buffer buffer;
    long long offset, first_ms = -1;
    int epoch;
    Indexes indexes = {0};
    if (!PyArg_ParseTuple(args, "w*LiLLLLLLL", &buffer, &offset, &epoch, &indexes.base, &indexes.position,
                          &indexes.interval_bytes, &indexes.since_bytes, &indexes.max_timestamp_ms,
                          &indexes.max_offset, &indexes.indexed_ms))
        return NULL;
    bool is_in_range = indexes.base >= 0 && indexes.base <= offset && indexes.position >= 0 &&
                       indexes.position <= (int64_t)UINT32_MAX - buffer.len && indexes.since_bytes <= UINT32_MAX;
    int64_t ceiling;
    if (__builtin_add_overflow(indexes.base, (int64_t)INT32_MAX + 1, &ceiling)) ceiling = INT64_MAX;
    uint32_t stored_epoch = PY_LITTLE_ENDIAN ? __builtin_bswap32(epoch) : (uint32_t)epoch;
    uint8_t *start = buffer.buf;
    Cursor in = {start, start + buffer.len};
    Py_ssize_t size_bytes = 0;
    Output producers = {0};
    reserve(&producers, 256);
    reserve_entries(&indexes, buffer.len);
    PyThreadState *state = buffer.len >= 64 * 1024 ? PyEval_SaveThread() : NULL;
    for (Batch batch; is_in_range && read_batch(&in, offset, ceiling, &batch) && is_plain(&batch, offset);) {
        if (!size_bytes) first_ms = batch.max_timestamp_ms;
        memcpy(start + size_bytes + LEADER_EPOCH_AT, &stored_epoch, sizeof stored_epoch);
        index_batch(&indexes, &batch);
        if (batch.producer_id >= 0) note_producer(&producers, batch.producer_id, size_bytes);
        size_bytes += batch.size_bytes;
        offset = batch.next_offset;
    }
    if (state) PyEval_RestoreThread(state);
    PyBuffer_Release(&buffer);
    return Py_BuildValue("nLLLLLNNNNN", size_bytes, offset, first_ms, indexes.since_bytes, indexes.max_timestamp_ms,
                         indexes.max_offset, finish_output(&indexes.relatives), finish_output(&indexes.positions),
                         finish_output(&indexes.timestamps), finish_output(&indexes.offsets),
                         finish_output(&producers));
}

/* The recent batches of one producer, as row numbers from 1. A row is cleared once later ones make it redundant. */
typedef struct {
    int64_t producer_id, transactional;
    size_t first, last;  /* its first and its last further data batch since its last marker */
    size_t committed[3]; /* those of its previous transaction and the marker, unless an abort depends on them */
    bool has_marker;
} ProducerRows;

enum { PRODUCER_SLOTS = 251 };

typedef struct {
    int32_t *positions; /* by row; -1 if it is cleared */
    size_t count, last_abort;
    ProducerRows slots[PRODUCER_SLOTS];
} StateChanges;

static bool is_plain_commit(const Batch *batch, const uint8_t *at) {
    static const uint8_t record[] = {32, 0, 0, 0, 8, 0, 0, 0, 1, 12, 0, 0};
    return batch->size_bytes == 78 && batch->count == 1 && batch->attributes == (BATCH_TRANSACTIONAL | BATCH_CONTROL) &&
           !memcmp(at + BATCH_HEADER_BYTES, record, sizeof record) && !at[77];
}

static void note_change(StateChanges *changes, const Batch *batch, const uint8_t *at, int32_t position) {
    ProducerRows *rows = &changes->slots[batch->producer_id % PRODUCER_SLOTS];
    ProducerRows empty = {.producer_id = batch->producer_id, .transactional = batch->attributes & BATCH_TRANSACTIONAL};
    size_t row = ++changes->count;
    changes->positions[row] = position;
    if (rows->producer_id != empty.producer_id || rows->transactional != empty.transactional) *rows = empty;
    if (!(batch->attributes & BATCH_CONTROL)) {
        changes->positions[rows->last] = -1;
        *(rows->first ? &rows->last : &rows->first) = row;
        return;
    }
    empty.has_marker = is_plain_commit(batch, at);
    if (!empty.has_marker) changes->last_abort = row;
    if (rows->has_marker && rows->first > changes->last_abort) {
        for (int i = 0; i < 3; i++) changes->positions[rows->committed[i]] = -1;
        memcpy(empty.committed, (size_t[]){rows->first, rows->last, row}, sizeof empty.committed);
    }
    *rows = empty;
}

PyDoc_STRVAR(index_run_doc,
             "index_run(buffer, floor, ceiling, epoch, base, position, interval_bytes, since_bytes, max_timestamp_ms,\n"
             "          max_offset, indexed_ms, /)\n\n"
             "Check and index the leading batches up to this leader epoch. Return the fields of IndexedRun.");

static PyObject *index_run(PyObject *module, PyObject *args) {
    Py_buffer buffer;
    long long floor, ceiling, epoch, records = 0, largest_at = -1;
    Indexes indexes = {0};
    if (!PyArg_ParseTuple(args, "y*LLLLLLLLLL", &buffer, &floor, &ceiling, &epoch, &indexes.base, &indexes.position,
                          &indexes.interval_bytes, &indexes.since_bytes, &indexes.max_timestamp_ms,
                          &indexes.max_offset, &indexes.indexed_ms))
        return NULL;
    bool is_in_range = indexes.base >= 0 && indexes.base <= floor && indexes.position >= 0 &&
                       indexes.position <= (int64_t)INT32_MAX - buffer.len && indexes.since_bytes <= UINT32_MAX;
    StateChanges changes = {.positions = PyMem_Malloc(sizeof(int32_t) * (1 + buffer.len / BATCH_HEADER_BYTES))};
    if (!changes.positions) return PyBuffer_Release(&buffer), PyErr_NoMemory();
    const uint8_t *start = buffer.buf;
    Cursor in = {start, start + buffer.len};
    Py_ssize_t size_bytes = 0;
    reserve_entries(&indexes, buffer.len);
    PyThreadState *state = buffer.len >= 64 * 1024 ? PyEval_SaveThread() : NULL;
    for (Batch batch; is_in_range && read_batch(&in, floor, ceiling, &batch); floor = batch.next_offset) {
        if (batch.leader_epoch > epoch || batch.next_offset - 1 - indexes.base > INT32_MAX) break;
        bool is_confirmed = in.end - in.at >= 8 && integer_at(in.at, 8) >= batch.next_offset;
        if (batch.base_offset != floor && !is_confirmed) break; /* no CRC covers the base offset */
        if (batch.max_timestamp_ms > indexes.max_timestamp_ms) largest_at = indexes.position;
        index_batch(&indexes, &batch);
        if (batch.producer_id >= 0) note_change(&changes, &batch, start + size_bytes, size_bytes);
        size_bytes += batch.size_bytes;
        records += batch.count;
    }
    if (state) PyEval_RestoreThread(state);
    PyBuffer_Release(&buffer);
    Output kept = {0};
    for (size_t row = 1; row <= changes.count; row++)
        if (changes.positions[row] >= 0) append(&kept, &changes.positions[row], sizeof(int32_t));
    PyMem_Free(changes.positions);
    return Py_BuildValue("nLLLLLLNNNNN", size_bytes, floor, records, largest_at, indexes.since_bytes,
                         indexes.max_timestamp_ms, indexes.max_offset, finish_output(&indexes.relatives),
                         finish_output(&indexes.positions), finish_output(&indexes.timestamps),
                         finish_output(&indexes.offsets), finish_output(&kept));
}

PyMethodDef mirror_methods[] = {
    {"index_run", index_run, METH_VARARGS, index_run_doc},
    {"frame_batches", frame_batches, METH_VARARGS, frame_batches_doc},
    {"prepare_plain_run", prepare_plain_run, METH_VARARGS, prepare_plain_run_doc},
    {NULL},
};
