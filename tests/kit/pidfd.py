"""Descriptors of processes. conda's Python lacks `os.pidfd_open` and `signal.pidfd_send_signal`."""

import ctypes
import os

_SEND_SIGNAL, _OPEN = 424, 434  # the same on every architecture
_syscall = ctypes.CDLL(None, use_errno=True).syscall


def pidfd_open(pid):
    return _checked(_syscall(_OPEN, pid, 0))


def pidfd_send_signal(fd, signal):
    _checked(_syscall(_SEND_SIGNAL, fd, int(signal), None, 0))


def _checked(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
