"""The entry by which a writer's report says that it no longer archives a topic."""

from dataclasses import dataclass

from tierd.remote.metadata.json_document import Id


@dataclass(frozen=True, slots=True, kw_only=True)
class StoppedTopic:
    """A topic that has records in the bucket, and that still existed at *seen_ms* without being archived."""

    topic: str
    topic_id: Id
    reason: str
    seen_ms: int
