"""What a view of the write-ahead log is asked to include, and the view itself. No I/O."""

from collections.abc import Callable, Container
from dataclasses import dataclass

from tierd.archive.wal.view.report import WalReport
from tierd.base.ids import Uuid
from tierd.remote.store_factory import Bucket

TopicFilter = Callable[[str, Uuid], bool]


@dataclass(frozen=True, slots=True, kw_only=True)
class ViewScope:
    """A view downloads only what its scope needs. It shows everything else as the segments have it."""

    wants: TopicFilter = lambda topic, topic_id: True
    partitions: Container[int] | None = None
    """The wanted partitions of these topics, or None for all."""
    has_records: bool = True
    """If False, the added segments can be listed, but not read (`outline.py`)."""
    has_groups: bool = False
    until_ms: int | None = None
    """If set, the added segments of a partition whose records are all this late or later cannot be read either."""


@dataclass(frozen=True, slots=True)
class WalView:
    bucket: Bucket
    report: WalReport | None = None
    """None if the bucket has no WAL, or only an earlier run's that adds nothing."""
    lost_end_key: str | None = None
    """The key of the newest object, if its loss makes the end of every partition unknown."""
