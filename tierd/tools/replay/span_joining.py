"""Keeps the progress of a replay small, by joining spans where that changes no translation of this run. No I/O.

A *cut* is a source offset that this run translates.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from typing import TypeVar

from tierd.tools.replay.progress import SKIPPED_ENTRIES, Progress, Span

T = TypeVar("T")
Cuts = Mapping[int, Sequence[int]]
"""By partition, ascending."""

_MAX_SPARSE_BYTES = 8 << 20
_MAX_OLD_SPARSE_BYTES = 64 << 20
"""To translate an offset inside a span whose source range has holes, the span is read again, so it must stay small."""


class SpanJoiner:
    """Appends spans to a list, or joins them to the last one of their partition."""

    def __init__(self, spans: list[Span], cuts: Cuts, max_sparse_bytes: int = _MAX_SPARSE_BYTES) -> None:
        self._spans, self._cuts, self._max_sparse_bytes = spans, cuts, max_sparse_bytes
        self._last: dict[int, int] = {}

    def add(self, span: Span) -> int:
        """Return the index of the span that has these records."""
        index = self._last.get(span.partition)
        if index is not None and self._is_allowed(joined := self._spans[index].join(span)):
            self._spans[index] = joined
        else:
            self._last[span.partition] = len(self._spans)
            self._spans.append(span)
        return self._last[span.partition]

    def _is_allowed(self, joined: Span) -> bool:
        """No span grows around a cut, because it may have holes in the target too."""
        cuts = self._cuts.get(joined.partition, ())
        has_cut = bisect_right(cuts, joined.source_start) < bisect_left(cuts, joined.source_stop)
        return not has_cut and (joined.is_source_dense or joined.size_bytes <= self._max_sparse_bytes)


def summarize_progress(progress: Progress, cuts: Cuts, recent_spans: int, part_entries: int) -> list[Progress]:
    """Return checkpoints of about *part_entries* each that can replace those of *progress*.

    All but the last *recent_spans* are joined across transactions. A joined span has their markers as holes in the
    target, so a later run translates an offset inside it too low by their number.
    A summary has about 60 bytes for each 64 MiB of a source with transactions or compaction.
    """
    spans, old = list[Span](), max(0, len(progress.spans) - recent_spans)
    joiner = SpanJoiner(spans, cuts, _MAX_OLD_SPARSE_BYTES)
    for span in progress.spans[:old]:
        joiner.add(span)
    spans += progress.spans[old:]
    totals = Progress(
        altered=progress.altered.copy(),
        left_out=progress.left_out.copy(),
        unevaluated=progress.unevaluated,
        bounds=progress.bounds,
    )
    return [
        totals,
        *(Progress(positions=dict(part)) for part in _split(list(progress.positions.items()), part_entries)),
        *(Progress(spans=part) for part in _split(spans, part_entries)),
        *(Progress(skipped=part) for part in _split(progress.skipped, max(1, part_entries // SKIPPED_ENTRIES))),
    ]


def _split(items: list[T], size: int) -> list[list[T]]:
    return [items[start : start + size] for start in range(0, len(items), size)]
