"""Estimates what merging and compaction add to one partition's month in `tierd plan`. No I/O."""

import math
from collections import Counter
from dataclasses import dataclass

from tierd.config.topic_settings import DAY_MS, TopicSettings
from tierd.reader.segments.log_stream import RANGE_BYTES
from tierd.tiering.rewrite.plan import MAX_GROUP_BYTES, MAX_GROUP_SEGMENTS, SMALL_BYTES, GroupLimits

_DAYS = 30
_MIN_DIRTY_RATIO = 0.1
"""With a lower ratio, the number of keys decides the cost, and that is unknown."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RewriteLoad:
    """The work of a month."""

    downloads: float = 0
    download_bytes: float = 0
    written: float = 0
    """The number of new segments."""
    written_bytes: float = 0
    kept_share: float = 1
    """The segments that stay in the bucket for each uploaded one."""

    @classmethod
    def estimate(cls, settings: TopicSettings, uploads: int, bytes_per_day: float, *, compacts: bool) -> RewriteLoad:
        if not uploads:
            return cls()
        size_bytes = _DAYS * bytes_per_day
        if compacts:  # at most: a pass follows each upload, reads it twice, and rewrites the clean part in proportion
            factor = 1 / max(settings.min_cleanable_dirty_ratio, _MIN_DIRTY_RATIO)
            written = max(uploads, factor * size_bytes / max(MAX_GROUP_BYTES, size_bytes / uploads))
            return cls(
                downloads=2 * uploads + written,
                download_bytes=(1 + factor) * size_bytes,
                written=written,
                written_bytes=factor * size_bytes,
            )
        limits = GroupLimits.of(settings, 0, ())
        is_short_lived = settings.deletes and (settings.retention_ms or math.inf) <= DAY_MS
        if is_short_lived or not limits.max_bytes or not limits.window_ms or size_bytes / uploads >= SMALL_BYTES:
            return cls()
        written = max(_DAYS * DAY_MS / limits.window_ms, size_bytes / limits.max_bytes, uploads / MAX_GROUP_SEGMENTS)
        if written >= uploads:
            return cls()
        return cls(
            downloads=uploads,
            download_bytes=size_bytes,
            written=written,
            written_bytes=size_bytes,
            kept_share=written / uploads,
        )

    def count_requests(self) -> Counter[str]:
        """Count the requests other than those that store the new segments."""
        ranges = max(self.downloads, self.download_bytes / RANGE_BYTES)
        ranges_back = max(self.written, self.written_bytes / RANGE_BYTES)
        return +Counter(
            HeadObject=round(self.downloads),
            GetObject=round(2 * self.downloads + ranges + self.written + ranges_back),
            PutObject=round(2 * self.written),  # the head, after the rewrite and after the delete
            ListObjectsV2=round(3 * self.written),  # two ownership checks, and the confirmation before the delete
            DeleteObjects=round(2 * self.written),
        )

    def measure_replaced(self, delete_delay_ms: int) -> float:
        """Return the average size of the replaced segments that await their deletion."""
        return self.written_bytes / _DAYS * delete_delay_ms / DAY_MS
