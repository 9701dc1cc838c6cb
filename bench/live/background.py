"""Runs a client in a process of its own, so that no other client delays it through the GIL."""

import multiprocessing
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Any

from bench.archive.testbed import STEP_TIMEOUT_S

IsStopped = Callable[[], bool]


class BackgroundClient[Result]:
    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def finish(self) -> Result:
        """Ask the client to stop, and return its result or raise its error."""
        if not self._connection.poll():
            self._connection.send(None)
        if not self._connection.poll(STEP_TIMEOUT_S):
            raise TimeoutError("a client has not stopped")
        result: Result | Exception = self._connection.recv()
        if isinstance(result, Exception):
            raise result
        return result


@contextmanager
def run_in_background[Result](function: Callable[..., Result], *arguments: Any) -> Iterator[BackgroundClient[Result]]:
    """Call *function* with an `IsStopped` and *arguments*. The block begins when its modules are imported."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_run, args=(theirs, function, arguments))
    process.start()
    theirs.close()
    try:
        ours.recv()
        yield BackgroundClient(ours)
    finally:
        process.kill()
        process.join()
        ours.close()


def _run(connection: Connection, function: Callable[..., object], arguments: tuple[Any, ...]) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    connection.send(None)
    try:
        result = function(connection.poll, *arguments)
    except Exception as error:  # noqa: BLE001 - `finish` raises it
        result = error
    connection.send(result)
    signal.pause()
