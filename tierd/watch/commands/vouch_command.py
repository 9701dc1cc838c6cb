"""`tierd gaps vouch`: uploads a topic's stranded pins at the operator's request. Event loop only."""

from tierd.base.errors import RemoteUnavailable, UsageError
from tierd.tiering.model.gap_rows import PinnedRange
from tierd.watch.pipeline import WatchPipeline

_PASSES = 2
"""Only an upload finds the pins that contradict the archive. The second pass keeps those as a displaced topic."""


async def vouch_for_pins(pipeline: WatchPipeline, topic: str, *, is_dry_run: bool) -> tuple[PinnedRange, ...]:
    """Return the records that were stranded. Raises UsageError if there are none, TierdError, OSError."""
    manager = pipeline.pin_manager
    await pipeline.run_once()
    found = tuple(
        PinnedRange(topic, item.part.partition, item.start, item.stop, str(item.folder))
        for item in (*manager.stranded.records, *manager.unconnected.list_stranded())
        if item.topic == topic
    )
    if not found:
        raise UsageError(f"this node has no stranded pins of topic {topic!r}; see `tierd status` on each node")
    if is_dry_run:
        return found
    if not manager.context.held:
        raise RemoteUnavailable(manager.context.claim.detail)
    for _ in range(_PASSES):
        await pipeline.poller.run_in_thread(lambda: manager.vouch_for_topic(topic))
        await pipeline.gap_filler.fill_now()
    return found
