"""How long it takes until what waits is in the bucket, topic by topic: by how fast copies have gone lately."""

from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, zip_longest
from typing import NamedTuple

_LATELY_MS = 300_000
_WORTH_S = 60
"""What is done within a minute needs no word."""


@dataclass(slots=True)
class Pace:
    """Bytes a second over the last minutes."""

    _marks: deque[tuple[int, int]] = field(default_factory=deque)

    def note(self, now_ms: int, copied_bytes: int) -> None:
        """*copied_bytes*: all since the start."""
        self._marks.append((now_ms, copied_bytes))
        while now_ms - self._marks[0][0] > _LATELY_MS and len(self._marks) > 2:
            self._marks.popleft()

    @property
    def bytes_s(self) -> float:
        """0 while nothing has been copied lately."""
        if len(self._marks) < 2:
            return 0.0
        (first_ms, first), (last_ms, last) = self._marks[0], self._marks[-1]
        return (last - first) * 1000 / max(1, last_ms - first_ms)


class Behind(NamedTuple):
    """One partition."""

    topic: str
    copied_bytes: int
    waiting_bytes: Sequence[int]
    """Of each segment, the oldest first."""


def backlog(partitions: Sequence[Behind], bytes_s: float) -> Iterator[str]:
    """A sentence for each topic that needs more than a minute.

    Partitions take turns, a segment each: a topic is done with the turn in which its longest queue is.
    """
    turns = zip_longest(*(one.waiting_bytes for one in partitions if one.waiting_bytes), fillvalue=0)
    until_bytes = list(accumulate(map(sum, turns), initial=0))
    topics: defaultdict[str, list[Behind]] = defaultdict(list)
    for one in partitions:
        topics[one.topic].append(one)
    for topic, own in sorted(topics.items()):
        ahead_bytes = until_bytes[max(len(one.waiting_bytes) for one in own)]
        if ahead_bytes > _WORTH_S * bytes_s:
            end = f"about {_duration(ahead_bytes / bytes_s)} to go" if bytes_s else "nothing has been copied lately"
            yield f"{topic}: {_progress(own)}; {end}"


def _progress(partitions: Sequence[Behind]) -> str:
    copied_bytes = sum(one.copied_bytes for one in partitions)
    waiting = [size for one in partitions for size in one.waiting_bytes]
    percent = 100 * copied_bytes // max(1, copied_bytes + sum(waiting))
    return f"{percent} % archived, {len(waiting)} segments with {sum(waiting)} bytes wait"


def _duration(seconds: float) -> str:
    hours, minutes = divmod(round(seconds / 60), 60)
    return f"{hours} h {minutes} min" if hours else f"{minutes} min"
