"""Finds the topics that a recovery point may pass before anything else in the bucket shows them. Event loop only.

A transaction may have written to such a topic. Its own brokers report nothing if their tierd is stopped.
"""

from dataclasses import dataclass, field

from tierd.watch.pipeline import WatchPipeline

_SNAPSHOT_INTERVALS = 5
"""After so many, the snapshot of Kafka's settings lists a topic, or `status` reports why not."""
_MAX_LISTED = 1000


@dataclass(slots=True)
class NewTopicTracker:
    pipeline: WatchPipeline
    _seen_ms: dict[str, int] = field(default_factory=dict)
    """The monotonic time since which each selected topic is known to have no head."""

    def collect(self) -> tuple[str, ...]:
        """Return their names, newest first."""
        pipeline, context = self.pipeline, self.pipeline.leadership.context
        now_ms = context.clock.monotonic_ms()
        names = {name.topic for led in pipeline.poller.cluster.led_by.values() for name in led}
        names -= {head.topic for head in pipeline.leadership.inventory.heads.values()}
        selected = filter(pipeline.broker.is_selected, sorted(names))
        self._seen_ms = {name: self._seen_ms.get(name, now_ms) for name in selected}
        oldest_ms = now_ms - _SNAPSHOT_INTERVALS * context.options.remote.groups_interval_ms
        recent = (name for name, seen_ms in self._seen_ms.items() if seen_ms >= oldest_ms)
        return tuple(sorted(recent, key=self._seen_ms.__getitem__, reverse=True)[:_MAX_LISTED])
