"""Turns the broker's cuts into WAL objects (remote/LAYOUT.md, "Writing an object"). Event loop thread only."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Protocol

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.status.failures import error_text, is_unavailability
from tierd.remote.wal.cut import Cut, CutResult, LoggedEnd, WalSection
from tierd.remote.wal.tables import PartitionState
from tierd.tiering.core.context import TiererContext
from tierd.tiering.metadata.publisher import MetadataPublisher
from tierd.tiering.wal.admission import CutAdmission
from tierd.tiering.wal.object_uploader import ObjectContent, WalObjectUploader, require_writable
from tierd.tiering.wal.range_reader import UnreadableRange
from tierd.tiering.wal.record_keeper import WalEnd, WalRecordKeeper
from tierd.tiering.wal.resumption import list_logged_ends
from tierd.tiering.wal.state_table import State, StateTable

RECORD_POLL_MS = 5_000
_RECORD_INTERVAL_MS = 60_000
_IDLE_INTERVALS = 2
"""The writer is idle after this many intervals without an object."""
_OPEN_TIMEOUT_S = 30.0


class SectionProvider(Protocol):
    async def build_sections(self, cut: Cut, state: State) -> Sequence[WalSection]:
        """Called for every cut, with the state that its object would have. These sections replace the broker's."""

    def on_confirmed(self, position: WalPosition | None) -> None:
        """The last cut is confirmed. *position* is None if it needed no object."""


class CutSource(Protocol):
    """The broker's `WalCutter`."""

    def log_again(self, parts: tuple[PartitionId, ...]) -> None: ...

    async def set_barrier(self) -> int: ...


class WalWriter:
    def __init__(self, context: TiererContext, publisher: MetadataPublisher, keeper: WalRecordKeeper) -> None:
        self.providers: list[SectionProvider] = []
        self.keeps_row: Callable[[PartitionState], bool] = lambda row: True
        """Whether the state keeps the row of a partition that the broker no longer logs."""
        self.on_written: Callable[[WalPosition, int], None] = lambda position, size_bytes: None
        self.last_failed_ms: int | None = None
        """The bucket's time of the last failed upload, whose object may still arrive."""
        self._context = context
        self._keeper = keeper
        self._admission = CutAdmission(context, publisher)
        self._uploader = WalObjectUploader(context)
        self._table = StateTable()
        self._source: CutSource | None = None
        self._opened = asyncio.Event()
        self._early_repeats: dict[PartitionId, None] = {}
        self._lock = asyncio.Lock()
        """The broker can abandon a cut, and send the next one before that has ended here."""
        self._written_ms = self._recorded_ms = context.clock.monotonic_ms()

    async def open(self, source: CutSource) -> dict[PartitionId, LoggedEnd]:
        """Return the offsets after which the broker may continue. Call it before the first cut. Raise TierdError."""
        tail = await self._keeper.load()
        ends = await self._context.blocking(partial(list_logged_ends, self._context.bucket.store, tail))
        if self._source is None:  # the broker may have abandoned this call and repeated it
            self._source, self._table = source, StateTable(tail.state, frozenset(tail.state))
            self._opened.set()
            self.log_again(self._early_repeats)
        return ends

    async def write(self, cut: Cut) -> CutResult:
        if self._source is None:
            return CutResult(error="the tierer has restarted", needs_open=True)
        try:
            async with self._lock:
                return await self._write(cut)
        except (TierdError, OSError) as error:
            is_paused = self._context.paused is not None
            return CutResult(error=error_text(error), awaits_bucket=is_unavailability(error), is_paused=is_paused)

    def log_again(self, parts: Iterable[PartitionId]) -> None:
        """Have *parts* logged again from their uploaded end, unless that has begun. Their `since` rises afterwards."""
        if self._source is None:
            self._early_repeats.update(dict.fromkeys(parts))
        elif selected := tuple(parts):
            self._source.log_again(selected)

    async def barrier(self) -> WalPosition:
        """Wait for the cut in progress, and return the position from which objects are planned after this call.

        An object with complete sections follows. Each `since` that rises from now on is at least this position.
        Raise RemoteUnavailable.
        """
        try:
            async with asyncio.timeout(_OPEN_TIMEOUT_S):
                await self._opened.wait()
        except TimeoutError:
            raise RemoteUnavailable("the WAL is not open yet; check that the bucket is reachable") from None
        assert self._source is not None
        sequence = await self._source.set_barrier()
        async with self._lock:
            return WalPosition(self._context.claim.epoch, sequence)

    async def update_record(self) -> None:
        """Write the WAL record if it is due. A periodic job, so that no cut waits for it."""
        context, now_ms = self._context, self._context.clock.monotonic_ms()
        is_idle = now_ms - self._written_ms >= _IDLE_INTERVALS * (context.options.remote.wal_interval_ms or 0)
        is_due = is_idle or now_ms - self._recorded_ms >= _RECORD_INTERVAL_MS
        if is_due and context.held and not self._keeper.is_current:
            await self._keeper.save()
            self._recorded_ms = now_ms

    async def _write(self, cut: Cut) -> CutResult:
        context, newest = self._context, self._keeper.newest
        require_writable(context)
        admitted = await self._admission.admit(cut)
        table = self._table.apply(cut, context.claim.epoch, admitted.names, admitted.left_out).prune(self.keeps_row)
        state = table.build_state(cut)
        sections = await self._collect_sections(cut, state)
        content = ObjectContent(
            position=WalPosition(context.claim.epoch, cut.sequence),
            previous=None if newest.position == WAL_START else newest.position,
            cut_ms=cut.cut_ms,
            state=state,
            partitions=[item for item in cut.partitions if item.ranges and item.part not in admitted.left_out],
            sections={section.name: section.data for section in sections},
        )
        has_news = cut.is_forced or bool(content.partitions) or any(section.is_change for section in sections)
        position = content.position if has_news or state != newest.state else None
        if position is not None:
            await self._upload(content)
        self._table = table
        if cut.needs_claim_check and not await context.ownership.verify():
            raise RemoteUnavailable(context.claim_status.why_not_owned)
        if cut.needs_record and not self._keeper.is_current:
            await self._keeper.save()
        for provider in self.providers:
            provider.on_confirmed(position)
        return CutResult(position=position, left_out=tuple(admitted.left_out))

    async def _collect_sections(self, cut: Cut, state: State) -> list[WalSection]:
        sections = list(cut.sections)
        for provider in self.providers:
            sections += await provider.build_sections(cut, state)
        return list({section.name: section for section in sections}.values())

    async def _upload(self, content: ObjectContent) -> None:
        context = self._context
        if self._keeper.record is None:
            await self._keeper.save()
        try:
            size_bytes = await context.blocking(partial(self._uploader.upload, content))
        except UnreadableRange:
            await self._admission.find_unreadable(content.partitions)
            raise
        except BaseException:
            self.last_failed_ms = context.now_ms()
            raise
        self._keeper.newest = WalEnd(content.position, content.cut_ms, content.state)
        self._written_ms = context.clock.monotonic_ms()
        self.on_written(content.position, size_bytes)
