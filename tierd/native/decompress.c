/* zlib, lz4 and zstd are loaded at run time, so that the build needs none of their headers. */
#include "decompress.h"

#include <dlfcn.h>

enum { NONE, GZIP, SNAPPY, LZ4, ZSTD };

/* z_stream of zlib.h */
typedef struct {
    const uint8_t *next_in;
    unsigned avail_in;
    unsigned long total_in;
    uint8_t *next_out;
    unsigned avail_out;
    unsigned long total_out;
    void *msg, *state, *zalloc, *zfree, *opaque;
    int data_type;
    unsigned long adler, reserved;
} ZlibStream;

static struct {
    int (*create)(ZlibStream *, int window_bits, const char *version, int stream_bytes);
    int (*destroy)(ZlibStream *);
    int (*run)(ZlibStream *, int flush);
    int (*reset)(ZlibStream *);
} zlib;

static struct {
    size_t (*create)(void **context, unsigned version);
    size_t (*destroy)(void *context);
    size_t (*run)(void *context, void *out, size_t *out_bytes, const void *in, size_t *in_bytes, const void *options);
} lz4;

/* ZSTD_inBuffer and ZSTD_outBuffer of zstd.h */
typedef struct {
    const void *data;
    size_t size, at;
} ZstdBuffer;

static struct {
    void *(*create)(void);
    size_t (*destroy)(void *context);
    size_t (*run)(void *context, void *out, size_t out_bytes, const void *in, size_t in_bytes);
    size_t (*stream)(void *context, ZstdBuffer *out, ZstdBuffer *in);
    size_t (*frame_bytes)(const void *in, size_t in_bytes);
} zstd;

static PyObject *snappy_decompress_into;

static _Atomic bool is_loaded[ZSTD + 1];

/* load_codec(codec, path) -> whether the codec is available, from the shared library at `path` or an earlier one
 *
 * An empty path stands for the program and its global libraries. */
static PyObject *load_codec(PyObject *module, PyObject *args) {
    int codec;
    const char *path;
    if (!PyArg_ParseTuple(args, "iy", &codec, &path)) return NULL;
    if (codec < NONE || codec > ZSTD) return PyErr_Format(PyExc_ValueError, "unknown codec %d", codec);
    void *library = is_loaded[codec] ? NULL : dlopen(*path ? path : NULL, RTLD_LAZY | RTLD_LOCAL);
    if (library && codec == GZIP)
        is_loaded[codec] = (zlib.create = dlsym(library, "inflateInit2_")) && (zlib.run = dlsym(library, "inflate")) &&
                           (zlib.destroy = dlsym(library, "inflateEnd")) &&
                           (zlib.reset = dlsym(library, "inflateReset"));
    if (library && codec == LZ4)
        is_loaded[codec] = (lz4.create = dlsym(library, "LZ4F_createDecompressionContext")) &&
                           (lz4.destroy = dlsym(library, "LZ4F_freeDecompressionContext")) &&
                           (lz4.run = dlsym(library, "LZ4F_decompress"));
    if (library && codec == ZSTD)
        is_loaded[codec] = (zstd.create = dlsym(library, "ZSTD_createDCtx")) &&
                           (zstd.destroy = dlsym(library, "ZSTD_freeDCtx")) &&
                           (zstd.run = dlsym(library, "ZSTD_decompressDCtx")) &&
                           (zstd.stream = dlsym(library, "ZSTD_decompressStream")) &&
                           (zstd.frame_bytes = dlsym(library, "ZSTD_findFrameCompressedSize"));
    return PyBool_FromLong(is_loaded[codec]);
}

/* load_snappy(function) -> None. The function gets a block and a buffer, and returns the decompressed size. */
static PyObject *load_snappy(PyObject *module, PyObject *function) {
    if (!is_loaded[SNAPPY]) snappy_decompress_into = Py_NewRef(function);
    is_loaded[SNAPPY] = true;
    Py_RETURN_NONE;
}

/* Each decoder fills the buffer from one frame, and returns the size, or FAILED. */
#define FAILED SIZE_MAX

static size_t decode_gzip(Codecs *codecs, const uint8_t *in, size_t size) {
    enum { WINDOW_BITS = 31, FINISH = 4, STREAM_END = 1 };
    bool is_new = !codecs->zlib;
    if (is_new && !(codecs->zlib = calloc(1, sizeof(ZlibStream)))) return FAILED;
    ZlibStream *stream = codecs->zlib;
    if (is_new ? zlib.create(stream, WINDOW_BITS, "1", sizeof *stream) : zlib.reset(stream)) return FAILED;
    stream->next_in = in, stream->avail_in = (unsigned)size;
    stream->next_out = codecs->buffer, stream->avail_out = codecs->limit_bytes;
    return zlib.run(stream, FINISH) == STREAM_END && !stream->avail_in ? stream->total_out : FAILED;
}

static size_t decode_lz4(Codecs *codecs, const uint8_t *in, size_t size) {
    enum { VERSION = 100 };
    if (!codecs->lz4 && lz4.create(&codecs->lz4, VERSION)) return FAILED;
    size_t written = codecs->limit_bytes, read = size;
    return lz4.run(codecs->lz4, codecs->buffer, &written, in, &read, NULL) == 0 && read == size ? written : FAILED;
}

/* Uses a new context and the chunk size of the Python code, because both decide which invalid matches are noticed. */
static size_t stream_zstd(Codecs *codecs, ZstdBuffer in) {
    enum { CHUNK_BYTES = 256 << 10 };
    void *context = zstd.create();
    size_t done = 0, status = FAILED;
    while (context) {
        ZstdBuffer out = {codecs->buffer + done, Py_MIN((size_t)CHUNK_BYTES, codecs->limit_bytes - done), 0};
        status = zstd.stream(context, &out, &in);
        done += out.at;
        if (status == 0 || status > SIZE_MAX / 2 || out.at == 0) break; /* complete, invalid, or too large */
    }
    zstd.destroy(context);
    return status == 0 ? done : FAILED;
}

static size_t decode_zstd(Codecs *codecs, const uint8_t *in, size_t size) {
    enum { SINGLE_SEGMENT = 0x20, WINDOW_OF_128_MIB = 17 << 3 };
    if (size < 6 || memcmp(in, "\x28\xb5\x2f\xfd", 4) || zstd.frame_bytes(in, size) != size) return FAILED;
    if (!(in[4] & SINGLE_SEGMENT) && in[5] > WINDOW_OF_128_MIB) return FAILED;
    if (!codecs->zstd && !(codecs->zstd = zstd.create())) return FAILED;
    /* Decoding in one call is faster, but ignores the window. It is therefore used only for data that fits into it. */
    size_t window = in[4] & SINGLE_SEGMENT ? SIZE_MAX : (size_t)1024 << (in[5] >> 3);
    size_t capacity = Py_MIN(codecs->limit_bytes, window);
    size_t result = size > window ? FAILED : zstd.run(codecs->zstd, codecs->buffer, capacity, in, size);
    return result <= capacity ? result : stream_zstd(codecs, (ZstdBuffer){in, size, 0}); /* an error code is huge */
}

/* cramjam has no C interface, so it is called through Python. It releases the GIL while it works. */
static size_t decode_snappy_block(Cursor in, uint8_t *out, size_t capacity) {
    PyGILState_STATE gil = PyGILState_Ensure();
    PyObject *result = PyObject_CallFunction(snappy_decompress_into, "NN",
                                             PyMemoryView_FromMemory((char *)in.at, in.end - in.at, PyBUF_READ),
                                             PyMemoryView_FromMemory((char *)out, (Py_ssize_t)capacity, PyBUF_WRITE));
    size_t size = result ? PyLong_AsSize_t(result) : FAILED;
    Py_XDECREF(result);
    PyErr_Clear();
    PyGILState_Release(gil);
    return size <= capacity ? size : FAILED;
}

/* Java clients wrap the blocks in xerial's framing. */
static size_t decode_snappy(Codecs *codecs, const uint8_t *in, size_t size) {
    const uint8_t *end = in + size;
    if (size < 16 || memcmp(in, "\x82SNAPPY", 8))
        return decode_snappy_block((Cursor){in, end}, codecs->buffer, codecs->limit_bytes);
    size_t done = 0;
    for (in += 16; end - in >= 4; in += size) {
        size = (size_t)in[0] << 24 | (size_t)in[1] << 16 | (size_t)in[2] << 8 | in[3];
        if (size > (size_t)(end - (in += 4))) return FAILED;
        size_t more = decode_snappy_block((Cursor){in, in + size}, codecs->buffer + done, codecs->limit_bytes - done);
        if (more == FAILED) return FAILED;
        done += more;
    }
    return in == end ? done : FAILED;
}

bool decompress(Codecs *codecs, int codec, Cursor payload, Cursor *plain) {
    static size_t (*const decoders[])(Codecs *, const uint8_t *, size_t) = {
        [GZIP] = decode_gzip, [SNAPPY] = decode_snappy, [LZ4] = decode_lz4, [ZSTD] = decode_zstd};
    size_t size = (size_t)(payload.end - payload.at);
    if (!codecs->limit_bytes || codecs->limit_bytes > MAX_PLAIN_BYTES) codecs->limit_bytes = MAX_PLAIN_BYTES;
    *plain = payload;
    if (size > codecs->limit_bytes || codec < NONE || codec > ZSTD) return false;
    if (codec == NONE) return true;
    if (!is_loaded[codec]) return false;
    if (!codecs->buffer && !(codecs->buffer = malloc(codecs->limit_bytes))) return false;
    if ((size = decoders[codec](codecs, payload.at, size)) > codecs->limit_bytes) return false;
    *plain = (Cursor){codecs->buffer, codecs->buffer + size};
    return true;
}

void free_codecs(Codecs *codecs) {
    if (codecs->zlib) zlib.destroy(codecs->zlib);
    if (codecs->lz4) lz4.destroy(codecs->lz4);
    if (codecs->zstd) zstd.destroy(codecs->zstd);
    free(codecs->zlib);
    free(codecs->buffer);
}

PyMethodDef decompress_methods[] = {
    {"load_codec", load_codec, METH_VARARGS}, {"load_snappy", load_snappy, METH_O}, {NULL}};
