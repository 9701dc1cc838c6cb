"""Flushes many files in one step without the GIL. Cython compiles this module (see `tierd.native`).

With `os.fsync`, each file would compete with the event loop for the GIL three times. Every file still gets an fsync of
its own, which alone makes it durable and reports its write errors on all kernels. The writeback of a few files is
started first, so that they share the disk's queue and a commit of the journal. Python has no function for that.
"""

import os
from array import array
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path

import cython

if cython.compiled:
    from cython.cimports.tierd.native import libc  # type: ignore[import-untyped]

IS_AVAILABLE: bool = cython.compiled
"""Uncompiled, this module cannot call the C library."""
_WINDOW_FILES = cython.declare(cython.int, 8)


def fsync_files(paths: Sequence[Path]) -> dict[Path, int]:
    """Return the errno of each file that has failed."""
    group: _Group = _Group([os.fsencode(path) + b"\0" for path in paths])
    first: cython.Py_ssize_t = 0
    with cython.nogil:
        while first < len(group.errors):
            stop: cython.Py_ssize_t = group.start_window(first)
            for number in range(first, stop):
                group.finish_file(number)
            first = stop
    return {path: group.errors[at] for at, path in enumerate(paths) if group.errors[at]}


@cython.final
@cython.cclass
class _Group:
    names: cython.const_uchar[::1]
    starts: cython.longlong[::1]
    fds: cython.int[::1]
    errors: cython.int[::1]

    def __init__(self, names: list[bytes]) -> None:
        self.names, self.starts = b"".join(names), array("q", accumulate(map(len, names), initial=0))
        self.fds, self.errors = array("i", [-1]) * len(names), array("i", [0]) * len(names)

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def start_window(self, first: cython.Py_ssize_t) -> cython.Py_ssize_t:
        """Open at least one file from number *first* on, and start their writeback. Return the next number."""
        stop: cython.Py_ssize_t = min(first + _WINDOW_FILES, len(self.fds))
        for number in range(first, stop):
            name = cython.cast(cython.p_const_char, cython.address(self.names[self.starts[number]]))
            while True:
                self.fds[number] = libc.open(name, libc.O_RDONLY | libc.O_CLOEXEC)
                if self.fds[number] >= 0 or libc.errno != libc.EINTR:
                    break
            if self.fds[number] < 0:
                if number > first and libc.errno in (libc.EMFILE, libc.ENFILE):
                    return number  # the window's descriptors may suffice
                self.errors[number] = libc.errno
            # It does not wait, so it takes no error away from fsync. Other errors mean that it is unsupported.
            elif libc.sync_file_range(self.fds[number], 0, 0, libc.SYNC_FILE_RANGE_WRITE) < 0 and libc.errno in (
                libc.EIO,
                libc.ENOSPC,
                libc.EDQUOT,
            ):
                self.errors[number] = libc.errno
        return stop

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1)
    def finish_file(self, number: cython.Py_ssize_t) -> cython.int:
        fd: cython.int = self.fds[number]
        if fd < 0:
            return 0
        while libc.fsync(fd) < 0:
            if libc.errno != libc.EINTR:
                self.errors[number] = libc.errno
                break
        if libc.close(fd) < 0 and libc.errno != libc.EINTR and not self.errors[number]:
            self.errors[number] = libc.errno
        return 0
