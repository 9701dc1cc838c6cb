"""Loads the partitions of an internal topic on first use, and reports corruption with its offset."""

import asyncio
from collections.abc import AsyncIterator, Buffer, Callable, Coroutine, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, Protocol

from tierd.base.backoff import Backoff
from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, TierdError
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.batch_header import BatchHeader, check_crc
from tierd.storage.format.records import Record, iter_records


class CorruptRecords(CorruptFile):
    """A batch in an internal topic has a wrong CRC or cannot be parsed.

    This stops the whole partition: the batch may contain any key, and skipping it would revive an older record of that
    key. In contrast, an undecodable record in an intact batch (a newer version, for example) stops only the group or
    transaction that its key names, until a later record with the same key replaces it.
    """

    def __init__(self, where: str, offset: int, reason: str) -> None:
        TierdError.__init__(self, f"{where}: offset {offset}: {reason}")
        self.where, self.position, self.reason = where, 0, reason
        self.offset = offset


def iter_checked_records(chunk: Buffer, where: str) -> Iterator[tuple[BatchHeader, Record]]:
    """Yield each record with its batch header. Raise CorruptRecords on reaching a corrupt batch."""
    view = memoryview(chunk)
    offset = 0
    try:
        for position, header in iter_batches(view, where):
            offset = header.base_offset
            batch = view[position : position + header.size_bytes]
            if not check_crc(batch, 0, header.size_bytes):
                raise CorruptRecords(where, offset, "the CRC of the batch does not match")
            for record in iter_records(batch, header, where):
                yield header, record
            offset = header.next_offset
    except CorruptRecords:
        raise
    except CorruptFile as error:
        raise CorruptRecords(where, offset, error.reason) from error


_BACKOFF: Final = Backoff(100, 60_000)
"""Between attempts to load a partition, which may be large."""


class ReplayableLog(Protocol):
    """The read side of an internal topic. Event loop thread only."""

    def replay(self, partition: int) -> AsyncIterator[bytes]:
        """Yield all batches of the partition, in chunks of about 1 MiB. Raise TierdError or OSError."""

    def report_load_errors(self, partition: int, errors: Iterable[str]) -> None:
        """Set the partition's load errors, which the problem list shows. An empty list clears them."""


class Replay(Protocol):
    """Rebuilds coordinator state from the batches of one partition."""

    @property
    def errors(self) -> Iterable[str]:
        """One message for each record that could not be decoded."""

    def feed(self, chunk: bytes) -> None:
        """Apply a chunk of batches. Runs in a thread. Raise CorruptRecords."""


async def replay_partition(log: ReplayableLog, partition: int, replay: Replay, what: str) -> None:
    """Feed a partition to *replay* and report its load errors. *what* names its contents. Read errors propagate."""
    try:
        async for chunk in log.replay(partition):
            await asyncio.to_thread(replay.feed, chunk)
    except (TierdError, OSError) as error:
        log.report_load_errors(partition, [f"its {what} are not served: {error}"])
        raise
    log.report_load_errors(partition, replay.errors)


@dataclass(frozen=True, slots=True)
class _Failure:
    """The last error, the number of consecutive failures, and the monotonic time of the next attempt."""

    error: TierdError | OSError
    count: int
    retry_at_ms: int


class LazyLoader[T]:
    """Loads each partition on first use and caches the result. Concurrent callers share one load.

    After a failure, callers get the same error until the backoff has elapsed; then the next caller retries. Event loop
    thread only.
    """

    def __init__(self, load: Callable[[int], Coroutine[Any, Any, T]], clock: Clock) -> None:
        self.ready: dict[int, T] = {}
        self._load = load
        self._clock = clock
        self._failed: dict[int, _Failure] = {}
        self._tasks: dict[int, asyncio.Task[T]] = {}

    async def get(self, index: int) -> T:
        """Return the loaded state, or raise the error of the load."""
        if index in self.ready:
            return self.ready[index]
        task = self._tasks.get(index)
        if task is None:
            failed = self._failed.get(index)
            if failed is not None and self._clock.monotonic_ms() < failed.retry_at_ms:
                raise failed.error.with_traceback(None)
            task = self._tasks[index] = asyncio.create_task(self._read(index))
            task.add_done_callback(lambda done: self._done(index, done))
        # Cancelling one caller must not cancel the load for the others.
        return await asyncio.shield(task)

    def close(self) -> None:
        """Cancel the loads in progress."""
        for task in self._tasks.values():
            task.cancel()

    async def _read(self, index: int) -> T:
        try:
            self.ready[index] = found = await self._load(index)
        except (TierdError, OSError) as error:
            count = self._failed[index].count + 1 if index in self._failed else 1
            self._failed[index] = _Failure(error, count, self._clock.monotonic_ms() + _BACKOFF.delay_ms(count))
            raise
        self._failed.pop(index, None)
        return found

    def _done(self, index: int, task: asyncio.Task[T]) -> None:
        self._tasks.pop(index, None)
        if not task.cancelled():
            # Already logged where it occurred. Retrieve it in case all callers were cancelled.
            task.exception()
