"""The part of a head that records why offsets are below the log start offset (PROTOCOLS.md, "Deleting"). No I/O.

Every deletion covers all offsets below its own, so one range says which of them can be taken back.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Protocol, Self

from tierd.base.ids import Uuid
from tierd.base.offset_ranges import Span, covers, merge_spans, uncovered
from tierd.remote.metadata.json_document import Id
from tierd.remote.segment.epoch_start import EpochStart

_MAX_SPANS = 1_000
_MAX_SUPERSEDED = 32
_UNKNOWN_EPOCH = -1


class EpochSpan(NamedTuple):
    """Offsets [start, stop) of one leader epoch. Records are the same if they have the same offset and epoch."""

    start: int
    stop: int
    epoch: int


class SegmentEpochs(Protocol):
    @property
    def segment_id(self) -> Uuid: ...
    @property
    def base(self) -> int: ...
    @property
    def next_base(self) -> int: ...
    @property
    def epochs(self) -> Sequence[EpochStart]: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Expiry:
    """The range of offsets, [start, stop), that only a retention limit has deleted.

    The deletion of those below is *final*.
    """

    start: int = 0
    stop: int = 0
    archived: tuple[EpochSpan, ...] = ()
    """What the expired segments had, ascending. It outlives them, and identifies objects that are put back."""
    superseded: tuple[Id, ...] = ()
    """The latest segments that others have replaced. One may have the right records, but a wrong transaction index."""

    @property
    def archived_spans(self) -> list[Span]:
        return merge_spans((span.start, span.stop) for span in self.archived)

    @property
    def holes(self) -> list[Span]:
        """The offsets after the first expired segment that expired without having been archived."""
        return uncovered(self.archived_spans, self.archived[0].start, self.stop) if self.archived else []

    def recognizes(self, segment: SegmentEpochs) -> bool:
        """Return whether *segment* has the records that expired at its offsets, apart from final ones at its start."""
        spans = _clip(_split_by_epoch(segment), self.start, segment.next_base)
        return bool(spans) and segment.segment_id not in self.superseded and all(map(self._has, spans))

    def _has(self, span: EpochSpan) -> bool:
        same_epoch = ((start, stop) for start, stop, epoch in self.archived if epoch == span.epoch)
        return covers(same_epoch, span.start, span.stop)

    def extend_to(self, offset: int) -> Self:
        return replace(self, stop=max(self.stop, offset))

    def finalize_below(self, offset: int) -> Self:
        return self._with_range(max(self.start, offset), max(self.stop, offset))

    def truncate_to(self, offset: int) -> Self:
        return self._with_range(min(self.start, offset), min(self.stop, offset))

    def fit_to(self, log_start: int, erased_to: int) -> Self:
        """Return the record that ends at *log_start*. If that has passed it, the cause is unknown and so final."""
        final_to = log_start if log_start > self.stop else erased_to
        return self.finalize_below(final_to).truncate_to(log_start)

    def add_segments(self, segments: Iterable[SegmentEpochs]) -> Self:
        return self._add_spans(span for segment in segments for span in _split_by_epoch(segment))

    def add_superseded(self, segment_ids: Iterable[Uuid]) -> Self:
        return replace(self, superseded=tuple(dict.fromkeys((*self.superseded, *segment_ids)))[-_MAX_SUPERSEDED:])

    def merge(self, other: Expiry) -> Self:
        """Combine two records of one partition, of which either may be older."""
        merged = self.finalize_below(other.start).extend_to(other.stop)
        return merged._add_spans(other.archived).add_superseded(other.superseded)

    def _with_range(self, start: int, stop: int) -> Self:
        return replace(self, start=start, stop=stop, archived=_clip(self.archived, start, stop))

    def _add_spans(self, spans: Iterable[EpochSpan]) -> Self:
        joined: list[EpochSpan] = []
        for span in sorted(_clip((*self.archived, *spans), self.start, self.stop)):
            if joined and joined[-1].epoch == span.epoch and span.start <= joined[-1].stop:
                joined[-1] = joined[-1]._replace(stop=max(joined[-1].stop, span.stop))
            else:
                joined.append(span)
        return replace(self, archived=tuple(joined[-_MAX_SPANS:]))


def _split_by_epoch(segment: SegmentEpochs) -> list[EpochSpan]:
    epochs = [entry.epoch for entry in segment.epochs] or [_UNKNOWN_EPOCH]
    changes = [entry.start for entry in segment.epochs[1:]]
    return list(map(EpochSpan, [segment.base, *changes], [*changes, segment.next_base], epochs))


def _clip(spans: Iterable[EpochSpan], start: int, stop: int) -> tuple[EpochSpan, ...]:
    clipped = (EpochSpan(max(span.start, start), min(span.stop, stop), span.epoch) for span in spans)
    return tuple(span for span in clipped if span.start < span.stop)
