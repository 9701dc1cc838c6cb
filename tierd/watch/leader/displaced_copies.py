"""Schedules the copying of displaced records, so that a large archive delays no other partition. Event loop only."""

from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_settings import MIB
from tierd.remote.transfer.priority import Priority
from tierd.tiering.core.context import TiererContext
from tierd.watch.leader.displaced_records import DisplacedKeeper, DisplacedRecords

_MAX_AWAITED_SEGMENTS = 64
_MAX_AWAITED_BYTES = 16 * MIB


@dataclass(slots=True)
class DisplacedCopies:
    """A takeover waits for a small copy. It is repeated after a large one, which runs in the background."""

    context: TiererContext
    spawn: Callable[[Coroutine[Any, Any, None]], None]
    on_kept: Callable[[], Awaitable[None]] | None = None
    _running: set[PartitionId] = field(default_factory=set)
    _finished: dict[PartitionId, Uuid] = field(default_factory=dict)
    """The last segment of each background copy that has succeeded."""
    _errors: dict[PartitionId, TierdError] = field(default_factory=dict)

    def is_running(self, part: PartitionId) -> bool:
        return part in self._running

    async def require_kept(self, records: DisplacedRecords) -> None:
        """Return if the *records* are kept. Otherwise raise a TierdError that says why the takeover must wait."""
        part = records.part
        is_small = len(records.rows) <= _MAX_AWAITED_SEGMENTS and records.size_bytes <= _MAX_AWAITED_BYTES
        if is_small or self._finished.pop(part, None) == records.last_segment_id:
            await self.keep(records)
            return
        self._running.add(part)
        self.spawn(self._keep_in_background(records))
        raise self._errors.pop(part, None) or TierdError(
            f"a truncation in Kafka displaced offsets {records.start} to {records.stop - 1}; uploads continue once "
            f"their {records.size_bytes} bytes are copied within the bucket"
        )

    async def keep(self, records: DisplacedRecords) -> None:
        """Copy the *records* now. Raises TierdError."""
        self._check_stop()
        keeper = DisplacedKeeper(self.context.bucket, self.context.now_ms, self._check_stop)
        await self.context.blocking(partial(keeper.keep, records), Priority.BULK)
        if self.on_kept is not None:
            await self.on_kept()

    async def _keep_in_background(self, records: DisplacedRecords) -> None:
        try:
            await self.keep(records)
        except TierdError as error:
            self._errors[records.part] = error
        else:
            self._finished[records.part] = records.last_segment_id
        finally:
            self._running.remove(records.part)

    def _check_stop(self) -> None:
        if self.context.stopping or self.context.paused is not None:
            reason = self.context.paused or "tierd is stopping"
            raise TierdError(f"cannot copy the records that a truncation in Kafka displaced: {reason}")
