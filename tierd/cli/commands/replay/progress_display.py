"""The progress bar of `tierd replay`, which covers all topics.

It follows what has been read from the archive, not what has been sent, so under a low rate limit it underestimates the
time left.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from tierd.base.clock import Clock
from tierd.base.text import counted
from tierd.cli.common.output import progress_bars
from tierd.status.text import age, size
from tierd.tools.replay.request import ReplayRequest
from tierd.tools.replay.topic_replay import TopicReplay

_INTERVAL_MS = 200


@contextmanager
def progress_display(request: ReplayRequest, clock: Clock) -> Iterator[Callable[[Sequence[TopicReplay]], None]]:
    """Yield the function that updates it. Without a terminal, it does nothing, because measuring takes requests."""
    if sys.stderr is None or not sys.stderr.isatty():
        yield lambda _: None
        return
    # The bar measures stored bytes, which differ from the reported size by compression, markers and filters.
    with progress_bars(shows_bytes=False) as bars:
        task, due_ms = bars.add_task("checking", total=None, detail=""), 0

        def show(topics: Sequence[TopicReplay]) -> None:
            nonlocal due_ms
            if clock.monotonic_ms() < due_ms:
                return
            due_ms = clock.monotonic_ms() + _INTERVAL_MS
            details = [size(sum(topic.result.size_bytes for topic in topics))]
            if left_s := bars.tasks[0].time_remaining:
                details.append(f"{age(int(left_s * 1000))} left")
            if len(topics) > 1:
                details.append(f"{sum(topic.is_read for topic in topics)}/{len(topics)} topics")
            else:
                details.append(counted(topics[0].result.records, "record"))
            activity = "checking" if request.dry_run else "replaying"
            bars.update(
                task,
                description="scanning keys" if any(topic.is_scanning for topic in topics) else activity,
                completed=sum(topic.reader.done_bytes for topic in topics),
                total=sum(item.reader.done_bytes if item.result.error else item.reader.total_bytes for item in topics),
                detail=", ".join(details),
            )

        yield show
