"""What a head lacks of the offsets that a tierd holds, and the head once they are filled in. Pure.

(remote/LAYOUT.md, "Filling in")
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from tierd.base.spans import Span, runs, uncovered
from tierd.remote.heads import Gap, Head
from tierd.remote.manifest import EpochStart
from tierd.remote.pages import HeadEntry
from tierd.tiering.divergence import epoch_at
from tierd.tiering.dropped import still_missing
from tierd.tiering.publish import joined


def lacking(head: Head, held: Iterable[Span], *, beyond_end: bool) -> list[Span]:
    """What of *held* no leader is going to copy: it has gone on behind it. With *beyond_end* also what it has not come
    to yet."""
    there = runs([(0, head.released_to), *((entry.base, entry.next_base) for entry in head.entries)])
    end = max(head.copied_to or 0, head.log_start)
    return [
        one for start, stop in runs(held) for one in uncovered(there, start, stop if beyond_end else min(stop, end))
    ]


def unrecorded(head: Head, given_up: Iterable[Gap]) -> tuple[Gap, ...]:
    """What of *given_up* is missing in the bucket, and the head does not say why."""
    missing = [
        replace(gap, start=start, stop=stop)
        for gap in given_up
        for start, stop in lacking(head, [(gap.start, gap.stop)], beyond_end=False)
    ]
    return still_missing(missing, [(gap.start, gap.stop) for gap in head.gaps])


def is_dead(lineage: Sequence[EpochStart], offset: int, epoch: int) -> bool:
    """Whether an unclean election has dropped a record of *epoch* at *offset*: *lineage* has another one there."""
    return epoch_at(lineage, offset) not in (None, epoch) and epoch <= lineage[-1].epoch


def outdated_from(head: Head, epochs: Sequence[EpochStart]) -> int | None:
    """Where the segments begin that the next leader's tierd will drop, by the *epochs* of a replica that has heard of
    an election since the head was written."""
    start = None
    for entry in reversed(head.entries) if epochs and epochs[-1].epoch > head.epoch else ():
        if entry.epochs and not is_dead(epochs, entry.next_base - 1, entry.epochs[-1].epoch):
            break
        start = entry.base
    return start


def reaching_back(head: Head, start: int) -> Head:
    """The archive begins at *start* at the latest, unless its retention has let that go."""
    if not head.released_to <= start < head.log_start:
        return head
    return replace(head, log_start=start, begun_at=start, copied_to=max(head.copied_to or 0, head.log_start))


def with_entries(head: Head, entries: Iterable[HeadEntry]) -> Head:
    """With those of *entries* of whose offsets it still has none."""
    for entry in entries:
        span = (entry.base, entry.next_base)
        if lacking(head, [span], beyond_end=True) == [span]:
            head = replace(
                head,
                entries=tuple(sorted((*head.entries, entry), key=lambda one: one.base)),
                copied_to=max(head.copied_to or 0, entry.next_base),
                gaps=still_missing(head.gaps, [span]),
            )
    return head


def with_gaps(head: Head, given_up: Iterable[Gap]) -> Head:
    """With what is `unrecorded` on record."""
    gaps = unrecorded(head, given_up)
    return replace(reaching_back(head, gaps[0].start), gaps=joined(head.gaps, gaps)) if gaps else head
