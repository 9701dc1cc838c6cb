"""Keeps the checkpoints of a replay small by joining spans. See `progress.py` for the whole rule and its terms.

Each batch starts as a span of its own. A joined span no longer says where its inner batches were stored, so an offset
inside it is harder to translate (`offset_translation.py`). Two rules limit the joining:

- A *cut* is a source offset that this run will translate. Batches are split there, and no span grows across it. The
  offset is then at the edge of a span, where its translation is exact and needs no read.
- A later run may translate other offsets. If a span's source range has holes, that run must read the span again to
  count its records, so the size of such a span is limited.

Within a transaction, `SpanJoiner` joins the batches of each partition. A summary also joins across transactions.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence

from tierd.tools.replay.progress import SKIPPED_ENTRIES, Progress, ReplayedRange

Cuts = Mapping[int, Sequence[int]]
"""By partition, ascending."""

_MAX_SPARSE_BYTES = 8 << 20
"""The largest joined span whose source range has holes."""
_MAX_OLD_SPARSE_BYTES = 64 << 20
"""The same in a summary."""


class SpanJoiner:
    """Appends spans to the list *spans*, or joins them to the last one that it has added for their partition."""

    def __init__(self, spans: list[ReplayedRange], cuts: Cuts, max_sparse_bytes: int = _MAX_SPARSE_BYTES) -> None:
        self._spans = spans
        self._cuts = cuts
        self._max_sparse_bytes = max_sparse_bytes
        self._last_indexes: dict[int, int] = {}
        """By partition, the index of its last span."""

    def add(self, span: ReplayedRange) -> int:
        """Return the index of the span that has these records."""
        last_index = self._last_indexes.get(span.partition)
        if last_index is not None:
            joined = self._spans[last_index].join(span)
            if self._is_allowed(joined):
                self._spans[last_index] = joined
                return last_index
        new_index = len(self._spans)
        self._spans.append(span)
        self._last_indexes[span.partition] = new_index
        return new_index

    def _is_allowed(self, joined: ReplayedRange) -> bool:
        cuts = self._cuts.get(joined.partition, ())
        has_cut_inside = bisect_right(cuts, joined.source_start) < bisect_left(cuts, joined.source_stop)
        if has_cut_inside:
            return False  # even if it is dense in the source, because it may have holes in the target
        return joined.is_source_dense or joined.size_bytes <= self._max_sparse_bytes


def summarize_progress(progress: Progress, cuts: Cuts, recent_spans: int, part_entries: int) -> list[Progress]:
    """Return the steps of a summary that can replace the checkpoints of *progress*. Each has about *part_entries*.

    All but the last *recent_spans* are joined across transactions. A joined span has their commit markers as holes in
    the target, so a later run translates an offset inside it too low by their number.
    A summary has about 60 bytes for each 64 MiB of a source with transactions or compaction.
    """
    spans = _join_old_spans(progress.spans, cuts, recent_spans)
    positions = list(progress.positions.items())
    skipped_per_step = max(1, part_entries // SKIPPED_ENTRIES)
    totals = Progress(
        altered=progress.altered.copy(),
        left_out=progress.left_out.copy(),
        unevaluated=progress.unevaluated,
        has_doubts=progress.has_doubts,
        bounds=progress.bounds,
        after_unknown=progress.after_unknown,
        plain=progress.plain,
    )
    return [
        totals,
        *(Progress(positions=dict(chunk)) for chunk in _split(positions, part_entries)),
        *(Progress(epochs=dict(chunk)) for chunk in _split(list(progress.epochs.items()), part_entries)),
        *(Progress(spans=chunk) for chunk in _split(spans, part_entries)),
        *(Progress(skipped=chunk) for chunk in _split(progress.skipped, skipped_per_step)),
    ]


def _join_old_spans(spans: list[ReplayedRange], cuts: Cuts, recent_spans: int) -> list[ReplayedRange]:
    old_count = max(0, len(spans) - recent_spans)
    joined: list[ReplayedRange] = []
    joiner = SpanJoiner(joined, cuts, _MAX_OLD_SPARSE_BYTES)
    for span in spans[:old_count]:
        joiner.add(span)
    return joined + spans[old_count:]


def _split[T](items: list[T], size: int) -> list[list[T]]:
    return [items[start : start + size] for start in range(0, len(items), size)]
