/* Parses batch headers and computes CRC-32C, with the processor's instruction if it has one. */
#include "batches.h"

#if defined(__x86_64__)
#include <nmmintrin.h>
#define CRC_TARGET __attribute__((target("sse4.2")))
#define HAS_CRC_INSTRUCTION (__builtin_cpu_init(), __builtin_cpu_supports("sse4.2"))
#define CRC_WORD(crc, word) crc = _mm_crc32_u64(crc, word)
#elif defined(__AARCH64EL__) && defined(__linux__)
#include <sys/auxv.h>
#define CRC_TARGET
#define HAS_CRC_INSTRUCTION (getauxval(AT_HWCAP) & HWCAP_CRC32)
#define CRC_WORD(crc, word) __asm__(".arch_extension crc\n\tcrc32cx %w0, %w0, %x1" : "+r"(crc) : "r"(word))
#else
#define CRC_TARGET
#define HAS_CRC_INSTRUCTION false
#define CRC_WORD(crc, word) (void)(word)
#endif

enum { LANE_BYTES = 512 };
static bool has_crc_instruction;
static uint32_t byte_table[256];
static uint32_t lane_tables[4][256]; /* What each byte of a CRC becomes after LANE_BYTES zero bytes. */

static uint32_t crc_byte(uint32_t crc, uint8_t byte) { return byte_table[(crc ^ byte) & 0xff] ^ crc >> 8; }

__attribute__((constructor)) static void build_crc_tables(void) {
    has_crc_instruction = HAS_CRC_INSTRUCTION;
    for (uint32_t byte = 0; byte < 256; byte++) {
        uint32_t crc = byte;
        for (int bit = 0; bit < 8; bit++) crc = crc >> 1 ^ (crc & 1) * 0x82f63b78;
        byte_table[byte] = crc;
    }
    for (int bit = 0; bit < 32; bit++) { /* The CRC is linear, so an entry is the XOR of those of its bits. */
        uint32_t crc = 1u << bit, *table = lane_tables[bit / 8];
        for (int i = 0; i < LANE_BYTES; i++) crc = crc_byte(crc, 0);
        for (int byte = 0; byte < 256; byte++) table[byte] ^= byte >> bit % 8 & 1 ? crc : 0;
    }
}

static uint32_t skip_lane(uint32_t crc) {
    return lane_tables[0][crc & 0xff] ^ lane_tables[1][crc >> 8 & 0xff] ^ lane_tables[2][crc >> 16 & 0xff] ^
           lane_tables[3][crc >> 24];
}

CRC_TARGET static uint32_t crc32c(const uint8_t *at, const uint8_t *end) {
    uint64_t crc = UINT32_MAX;
    /* The instruction takes three cycles and can start in every cycle, so three lanes are three times as fast. */
    for (; has_crc_instruction && end - at >= 3 * LANE_BYTES; at += 3 * LANE_BYTES) {
        uint64_t second = 0, third = 0;
        for (int i = 0; i < LANE_BYTES; i += 8) {
            CRC_WORD(crc, load_word(at + i));
            CRC_WORD(second, load_word(at + i + LANE_BYTES));
            CRC_WORD(third, load_word(at + i + 2 * LANE_BYTES));
        }
        crc = skip_lane(skip_lane(crc) ^ second) ^ third;
    }
    for (; has_crc_instruction && end - at >= 8; at += 8) CRC_WORD(crc, load_word(at));
    while (at < end) crc = crc_byte(crc, *at++);
    return ~crc;
}

bool read_batch(Cursor *in, int64_t floor, int64_t ceiling, Batch *out) {
    const uint8_t *at = in->at;
    if (in->end - at < BATCH_HEADER_BYTES) return false;
    *out = (Batch){
        .base_offset = integer_at(at, 8),
        .size_bytes = integer_at(at + 8, 4) + BATCH_LENGTH_END,
        .leader_epoch = integer_at(at + 12, 4),
        .magic = at[16],
        .crc = (uint32_t)integer_at(at + 17, 4),
        .attributes = integer_at(at + 21, 2),
        .last_offset_delta = integer_at(at + 23, 4),
        .base_timestamp_ms = integer_at(at + 27, 8),
        .max_timestamp_ms = integer_at(at + 35, 8),
        .producer_id = integer_at(at + 43, 8),
        .producer_epoch = integer_at(at + 51, 2),
        .base_sequence = integer_at(at + 53, 4),
        .count = (int32_t)integer_at(at + 53, 8),
    };
    if (out->magic != 2 || out->size_bytes < BATCH_HEADER_BYTES || out->size_bytes > in->end - at ||
        out->base_offset < floor || out->last_offset_delta < 0 ||
        __builtin_add_overflow(out->base_offset, out->last_offset_delta + 1, &out->next_offset) ||
        out->next_offset > ceiling || crc32c(at + BATCH_CRC_START, at + out->size_bytes) != out->crc)
        return false;
    in->at += out->size_bytes;
    return true;
}
