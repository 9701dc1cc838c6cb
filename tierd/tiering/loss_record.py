"""Computes the two head fields that let `verify` tell lost records from compacted ones. Pure."""

from tierd.base.spans import Span, runs
from tierd.remote.heads import ALL_OFFSETS, Head
from tierd.storage.view import PartitionView
from tierd.tiering.options import TopicState


def compute_lost(old: Head | None, view: PartitionView | None, log_start: int) -> tuple[Span, ...]:
    """The next value of `Head.lost`. A loss stays on record until the log start offset passes it."""
    spans = runs([*(old.lost if old else ()), *(view.lost if view else ())])
    return tuple(span for span in spans if span[1] > log_start)


def compute_compacted_below(old: Head | None, view: PartitionView | None, topic: TopicState | None) -> int | None:
    """The next value of `Head.compacted_below`. It is lowered only when compaction is switched off."""
    before = None if old is None else old.compacted_below
    if view is None:
        return before
    if view.settings.compacted:
        return ALL_OFFSETS
    if topic is None or topic.adopted is not False:
        return before  # Kafka wrote the log, under policies that are unknown here
    if old is not None and before in (None, ALL_OFFSETS):
        return view.log_end  # the policy was unknown or `compact` until now
    return max(before or 0, view.cleaned_to or 0)
