# The functions of the C library and of Python that the compiled modules call. The caller checks every length.

cdef extern from "<string.h>" nogil:
    void *memchr(const void *data, int wanted, size_t size)
    int memcmp(const void *left, const void *right, size_t size)
    void *memcpy(void *target, const void *source, size_t size)
    void *memmem(const void *data, size_t size, const void *wanted, size_t wanted_size)
    size_t strlen(const char *text)

cdef extern from "Python.h":
    int PyByteArray_Resize(object buffer, Py_ssize_t size) except -1  # unlike the method, it does not clear new bytes

cdef extern from "<errno.h>" nogil:
    int errno
    enum: EDQUOT, EINTR, EIO, EMFILE, ENFILE, ENOSPC

cdef extern from "<fcntl.h>" nogil:
    enum: O_CLOEXEC, O_RDONLY, SYNC_FILE_RANGE_WRITE
    int open(const char *path, int flags)
    int sync_file_range(int fd, long long offset, long long size, unsigned int flags)

cdef extern from "<unistd.h>" nogil:
    int close(int fd)
    int fsync(int fd)
