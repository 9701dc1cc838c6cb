"""Keeps responses that were read ahead from the bucket for a sequential consumer's next fetches.

A call to the tierer, the child process that accesses the bucket, costs several times as much as sending its result. One
call therefore returns a run of responses (`LogSlice.following`), and the fetches that take them are served like local
ones.
"""

import asyncio
from dataclasses import dataclass, field

from tierd.broker.partitions.partition import Partition
from tierd.storage.view import LogSlice

_Key = tuple[Partition, int, bool]
"""The partition, the fetch offset, and whether the fetch is read_committed."""


@dataclass(slots=True, eq=False)
class SharedSlice:
    """The result of one remote read. It is released when its owner and all responses from it have been."""

    records: LogSlice
    references: int = field(default=1, kw_only=True)

    def share(self, response: LogSlice) -> LogSlice:
        self.references += 1
        return LogSlice(response.spans, response.length, response.aborted, response.stop, self.release)

    def release(self) -> None:
        self.references -= 1
        if not self.references:
            self.records.release()


@dataclass(slots=True, eq=False)
class _Run(SharedSlice):
    max_bytes: int
    local_start: int
    """The local start offset at the time of the read."""
    keys: list[_Key] = field(default_factory=list)


class ResponseBuffer:
    """Prepared responses by fetch offset. Event loop thread only.

    A response can be taken repeatedly, because a fetch may read its partitions more than once. A run is dropped when a
    consumer fetches the offset after it, or when it expires.
    """

    def __init__(self) -> None:
        self._responses: dict[_Key, tuple[_Run, LogSlice | None]] = {}
        """The key after the last response of a run has None."""
        self._expiries: dict[_Run, asyncio.TimerHandle] = {}

    def add(
        self,
        partition: Partition,
        records: LogSlice,
        *,
        max_bytes: int,
        committed: bool,
        local_start: int,
        keep_s: float,
    ) -> LogSlice:
        """Take ownership of *records* and keep the responses that follow it. Return the first response."""
        run, offset = _Run(records, max_bytes, local_start), records.stop
        for response in (*records.following, None):
            assert offset is not None
            run.keys.append(key := (partition, offset, committed))
            if response is not None:
                self._responses[key], offset = (run, response), response.stop
            else:
                self._responses.setdefault(key, (run, None))
        self._expiries[run] = asyncio.get_running_loop().call_later(keep_s, self._drop, run)
        return run.share(records)

    def get(self, partition: Partition, offset: int, max_bytes: int, committed: bool) -> LogSlice | None:
        """Return the response for a fetch, if there is one within *max_bytes*. The caller must release it."""
        if (entry := self._responses.get((partition, offset, committed))) is None:
            return None
        run, response = entry
        # An eviction may have removed an abort marker that was not in the bucket at the time of the read.
        if response is None or (committed and partition.log.local_start != run.local_start):
            self._drop(run)
            return None
        return run.share(response) if min(response.length, run.max_bytes) <= max_bytes else None

    def drop_oldest(self) -> bool:
        """Drop one run. Return False if there is none."""
        if not self._expiries:
            return False
        self._drop(next(iter(self._expiries)))
        return True

    def _drop(self, run: _Run) -> None:
        self._expiries.pop(run).cancel()
        for key in run.keys:
            if (entry := self._responses.get(key)) is not None and entry[0] is run:
                del self._responses[key]
        run.release()
