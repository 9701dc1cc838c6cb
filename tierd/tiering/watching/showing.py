"""What the copier is shown of one partition that this broker leads: its pins, or first a part of a segment."""

import asyncio
import logging
import shutil
from dataclasses import dataclass, field, replace
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.spans import Span
from tierd.remote.errors import NotFound
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.lifecycle import CopyState
from tierd.tiering.state import TierState
from tierd.tiering.watching.cuts import cut_out, fetch_good_part
from tierd.tiering.watching.pins import Pins
from tierd.tiering.watching.taking import Torn
from tierd.tiering.watching.values import Ends, Replica, Stock
from tierd.tiering.watching.views import across, in_a_row, view_of

log = logging.getLogger(__name__)


@dataclass(slots=True)
class Showing:
    """For as long as the broker leads it in one epoch. Loop thread only."""

    state: TierState
    pins: Pins
    folder: Path
    """For the part of a segment; what lies there is made anew."""
    replica: Replica
    torn: Torn | None
    """Its good part is still to be copied anew."""
    _part: SegmentView | None = None
    _made_of: object = None
    _losses: set[Span] = field(default_factory=set)
    _one: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def view(self, ends: Ends, kafka_start: int, *, compacted: bool) -> PartitionView | None:
        """Return None if nothing changed. *kafka_start* is the replica's first offset. Raises TierdError, OSError."""
        async with self._one:
            state, replica = self.state, self.replica
            row, stock = (
                state.catalog.partition(replica.id),
                self.pins.stock(replica.id) or Stock(replica.directory, ()),
            )
            if row is None or self._made_of == (row, stock, ends, kafka_start):
                return None
            log_start = row.log_start or 0
            end = max(row.copied_to or 0, log_start)
            shown = await self._next(stock, end)
            held = [
                *shown.spans,
                *stock.stable.spans,
                (stock.joined_from if stock.closed else kafka_start, ends.high_watermark + 1),
            ]
            held_from = min((start for start, stop in held if stop > end), default=end)
            if held_from > end:
                self._pass_hole(end, held_from)
            self._made_of = (row, stock, ends, kafka_start)
            settings = state.options.topics.resolve(replica.name.topic, adopted=True)
            view = view_of(replica.name, replica.id, shown, ends, settings, log_start)
            # The cleaner replaces a log and its indexes one by one, so a mismatch proves nothing in a compacted topic.
            return view if compacted else self._add_losses(view, stock, end)

    def _add_losses(self, view: PartitionView, stock: Stock, copied_to: int) -> PartitionView:
        """The head records them, so that `verify` reports a failure."""
        missing = tuple(span for span in stock.lost if span[1] > copied_to)
        for start, stop in set(missing) - self._losses:
            fields = {"partition": str(view.name), "start": start, "stop": stop}
            log.error("records are missing from Kafka's log although its indexes mention them", extra=fields)
        self._losses.update(missing)
        return replace(view, lost=tuple(sorted(self._losses)))

    def _pass_hole(self, start: int, stop: int) -> None:
        """The head shows it at once: to those who can fill it, and to people."""
        facts = {"partition": str(self.replica.name), "start": start, "stop": stop}
        log.warning("neither the bucket nor this broker has these offsets: copies go on behind them", extra=facts)
        self.state.catalog.set_copied_to(self.replica.id, stop)
        self.state.catalog.touch_head(self.replica.id)

    async def _next(self, stock: Stock, copied_to: int) -> Stock:
        if self._part is not None and self._part.next_base <= copied_to:
            await self.state.blocking(lambda: shutil.rmtree(self.folder, ignore_errors=True))
            self._part = None
        if self._part is None and (self.torn is not None or across(stock.stable, copied_to) is not None):
            self._part = await self.state.blocking(lambda: self._cut(stock, copied_to))
        return in_a_row(stock, copied_to) if self._part is None else Stock(self.folder, (self._part,))

    def _cut(self, stock: Stock, copied_to: int) -> SegmentView | None:
        """In a thread."""
        first, torn, made = across(stock.stable, copied_to), self.torn, None
        if first is not None:
            made = cut_out(self.pins.disk, stock.directory, self.folder, first, copied_to, first.next_base)
        elif torn is not None and self.replica.bases[0] > torn.segment.base:  # else the disk has, or will have, all
            made = self._good_part(torn)
        self.torn = None
        return made

    def _good_part(self, torn: Torn) -> SegmentView | None:
        state, source = self.state, self.replica.directory
        rows = state.catalog.segments(self.replica.id, CopyState.COPY_FINISHED)
        before = next((row.remote for row in rows if row.remote.next_base == torn.segment.base), None)
        try:
            return fetch_good_part(state.bucket, self.pins.disk, source, self.folder, torn.segment, torn.stop, before)
        except (NotFound, CorruptFile) as error:
            log.error("what is good of a segment in the bucket is lost: %s", error)
            return None
