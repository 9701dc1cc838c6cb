"""Divides the process's open file limit (RLIMIT_NOFILE) between client sockets, log files and remote reads."""

import resource

_LOGS, _REMOTE, _REST = 4096, 4096, 512
"""The maximum descriptors for open log files, for remote reads, and for everything else (flushes, databases)."""


def raise_limit() -> None:
    """Raise the soft limit to the hard limit. The low default exists only for programs that use select(2)."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def max_client_sockets() -> int | None:
    """Return how many connections leave enough descriptors for the logs to accept writes, or None if unlimited."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if soft == resource.RLIM_INFINITY else max(soft // 2, soft - _LOGS - _REMOTE - _REST, 1)


def max_open_log_files() -> int:
    """Return how many log files may stay open: at most a quarter of the limit."""
    return _share(_LOGS, 4)


def max_remote_read_files() -> int:
    """Return how many read cache files may be in use for fetch responses: at most an eighth of the limit."""
    return _share(_REMOTE, 8)


def _share(maximum: int, divisor: int) -> int:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return maximum if soft == resource.RLIM_INFINITY else max(1, min(maximum, soft // divisor))
