/* Flushes many files without the GIL. `fsync_each` in tierd/base/disk.py is the reference.
 *
 * Every file gets an fsync of its own, which alone makes it durable and reports its write errors on all kernels. The
 * writeback of a few files is started first, so that they share the disk's queue and a commit of the journal.
 */
#include "records.h"
#include <errno.h>
#include <fcntl.h>
#include <unistd.h>

enum { WINDOW_FILES = 8 };

typedef struct {
    PyObject *path; /* bytes */
    int fd, error;
} File;

static int open_file(const File *file) {
    int fd;
    do fd = open(PyBytes_AS_STRING(file->path), O_RDONLY | O_CLOEXEC);
    while (fd < 0 && errno == EINTR);
    return fd;
}

/* Open up to WINDOW_FILES files and start their writeback. Return how many it has taken, which is at least one. */
static Py_ssize_t start_window(File *files, Py_ssize_t count) {
    Py_ssize_t taken = 0;
    for (; taken < count && taken < WINDOW_FILES; taken++) {
        File *file = &files[taken];
        if ((file->fd = open_file(file)) < 0) {
            if (taken && (errno == EMFILE || errno == ENFILE)) break; /* the window's descriptors may suffice */
            file->error = errno;
        } else if (sync_file_range(file->fd, 0, 0, SYNC_FILE_RANGE_WRITE) < 0) {
            /* It does not wait, so it takes no error away from fsync. Other errors mean that it is unsupported. */
            if (errno == EIO || errno == ENOSPC || errno == EDQUOT) file->error = errno;
        }
    }
    return taken;
}

static void finish_file(File *file) {
    if (file->fd < 0) return;
    int result;
    do result = fsync(file->fd);
    while (result < 0 && errno == EINTR);
    if (result < 0) file->error = errno;
    if (close(file->fd) < 0 && errno != EINTR && !file->error) file->error = errno;
}

static PyObject *list_errors(const File *files, Py_ssize_t count) {
    PyObject *errors = PyList_New(0);
    for (Py_ssize_t i = 0; errors && i < count; i++) {
        if (!files[i].error) continue;
        PyObject *row = Py_BuildValue("ni", i, files[i].error);
        if (!row || PyList_Append(errors, row) < 0) Py_CLEAR(errors);
        Py_XDECREF(row);
    }
    return errors;
}

/* fsync_files(paths: tuple) -> [(index, errno)] of the files that have failed. */
static PyObject *fsync_files(PyObject *module, PyObject *paths) {
    if (!PyTuple_Check(paths)) return invalid("expected a tuple");
    Py_ssize_t count = PyTuple_GET_SIZE(paths), converted = 0;
    File *files = PyMem_Calloc(count + 1, sizeof *files);
    if (!files) return PyErr_NoMemory();
    while (converted < count && PyUnicode_FSConverter(PyTuple_GET_ITEM(paths, converted), &files[converted].path))
        converted++;
    PyObject *errors = NULL;
    if (converted == count) {
        Py_BEGIN_ALLOW_THREADS;
        for (Py_ssize_t next = 0; next < count;)
            for (Py_ssize_t left = start_window(&files[next], count - next); left; left--) finish_file(&files[next++]);
        Py_END_ALLOW_THREADS;
        errors = list_errors(files, count);
    }
    for (Py_ssize_t i = 0; i < converted; i++) Py_DECREF(files[i].path);
    PyMem_Free(files);
    return errors;
}

PyMethodDef fsync_methods[] = {{"fsync_files", fsync_files, METH_O}, {NULL}};
