/* Checks record batches in message format v2 (storage/FORMAT.md). Nothing here needs the GIL. */
#ifndef TIERD_BATCHES_H
#define TIERD_BATCHES_H
#include "records.h"

enum { BATCH_HEADER_BYTES = 61, BATCH_LENGTH_END = 12, BATCH_CRC_START = 21 };
enum { BATCH_CODEC = 7, BATCH_LOG_APPEND_TIME = 8, BATCH_TRANSACTIONAL = 0x10, BATCH_CONTROL = 0x20 };
enum { BATCH_DELETE_HORIZON = 0x40 };

/* The fields of BatchHeader in its order, then the offset after the batch. */
typedef struct {
    int64_t base_offset, size_bytes, leader_epoch, magic, crc, attributes, last_offset_delta, base_timestamp_ms,
        max_timestamp_ms, producer_id, producer_epoch, base_sequence, count, next_offset;
} Batch;

typedef struct {
    Batch batch;
    int64_t position;
} BatchRow;

/* Reads a signed big-endian integer. Eight bytes must be readable. */
static inline int64_t integer_at(const uint8_t *at, int bytes) {
    uint64_t word = PY_LITTLE_ENDIAN ? __builtin_bswap64(load_word(at)) : load_word(at);
    return (int64_t)word >> (64 - 8 * bytes);
}

/* BatchHeader.lacks_max_timestamp */
static inline bool lacks_max_timestamp(const Batch *batch) {
    int64_t max_ms = batch->max_timestamp_ms;
    return !(batch->attributes & BATCH_LOG_APPEND_TIME) &&
           (max_ms < 0 || (max_ms < batch->base_timestamp_ms && !(batch->attributes & BATCH_DELETE_HORIZON)));
}

/* Reads the batch at the cursor and moves past it. Returns false, without moving, unless it is a complete v2 batch
 * whose CRC matches and whose offsets are within [floor, ceiling). It does not check the count or the codec. */
bool read_batch(Cursor *in, int64_t floor, int64_t ceiling, Batch *out);

#endif
