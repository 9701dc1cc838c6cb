/* Decompresses the records of a batch. Nothing here needs the GIL. storage/format/compression.py is the reference. */
#ifndef TIERD_DECOMPRESS_H
#define TIERD_DECOMPRESS_H
#include "records.h"

/* Just below the size from which malloc maps new pages for every buffer (tierd/cli/common/allocator.py). */
enum { MAX_PLAIN_BYTES = (8 << 20) - 4096 };

/* The buffer and library contexts that one thread reuses. Start with {0}. */
typedef struct {
    size_t limit_bytes; /* of one result; 0 for MAX_PLAIN_BYTES */
    uint8_t *buffer;
    void *zlib, *lz4, *zstd;
} Codecs;

/* Sets `plain`, which is valid until the next call. Returns false if the payload is invalid, unusual or larger than
 * the limit, or if `tierd.native.load_codecs` has not found the library. After that, only free the codecs. */
bool decompress(Codecs *codecs, int codec, Cursor payload, Cursor *plain);

void free_codecs(Codecs *codecs);

#endif
