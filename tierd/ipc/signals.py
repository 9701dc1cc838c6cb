"""The signal handling of a child process. The tierer sets it before it imports its other modules."""

import signal


def ignore_termination() -> None:
    """Ignore termination signals, because the broker handles them and coordinates the shutdown."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
