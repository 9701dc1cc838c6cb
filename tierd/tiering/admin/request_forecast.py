"""Estimates the monthly requests that accompany the uploads, for `tierd plan`. No I/O.

It assumes that consumer groups commit continuously. `tests/simulation/cost_cases.py` compares it with the daemons.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from tierd.config.model import RemoteSettings
from tierd.config.topic_settings import DAY_MS, HOUR_MS
from tierd.remote.metadata.expected_lag import MARGIN_MS
from tierd.remote.metadata.head_pages import MAX_HEAD_ENTRIES, MAX_PAGE_ENTRIES
from tierd.tiering.admin.watch_forecast import MONTH_MS
from tierd.tiering.model.options import (
    COMMIT_WITHIN_MS,
    MAX_PROBED_TOPICS,
    OWNER_CHECK_INTERVAL_MS,
    TOPIC_CHECK_INTERVAL_MS,
    choose_report_intervals_ms,
)
from tierd.tiering.upload.multipart import is_single_put

CHECKS_PER_CONCURRENT_UPLOAD = 0.25
"""Uploads that finish together share their ownership checks."""
_KEYS_PER_LIST = 1000
_OBJECTS_PER_SEGMENT = 3
_MONTHS_UNTIL_SWEPT = 1.5 / 30
"""How long a replaced head page stays on average, once retention applies."""
_ROLL_STEP_MS = 250
"""The broker reports the segments that it has closed within this time together."""
_HEADS_PER_EXPIRY = 3
"""After the log start offset moves, and before and after the objects are deleted."""
_LISTS_PER_POLL = 4
"""Group offsets, topic settings, ACLs and topic ids."""
_LISTS_PER_RECOVERY_READ = 4
"""Node reports, topic files, topic settings and group offsets."""
_LISTS_PER_SCAN = 4
"""Claims, topic files, topic ids and notices."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Activity:
    """What happens to one partition in a month. All numbers count segments."""

    topic: str
    uploads: int
    evictions: int
    expiries: float
    stored: float
    """The average during the month."""

    @property
    def pages(self) -> int:
        return 0 if self.stored < MAX_HEAD_ENTRIES else math.ceil(self.stored / MAX_PAGE_ENTRIES)


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestModel:
    """The daemons that write one archive."""

    remote: RemoteSettings
    watch_nodes: int
    """0 in own and mirror mode."""
    is_mirror: bool
    retention_check_ms: int
    default_age_ms: int | None

    def count_for_partition(self, activity: Activity) -> Counter[str]:
        """Count the writes of its head, the listings before evictions, and in watch mode the scans by all nodes."""
        heads = self._count_heads(activity)
        pages = self._count_page_writes(activity)
        scans = min(heads, MONTH_MS / self.remote.refresh_interval_ms)
        # A scan reads the head and its new pages, lists the partition's end, and reads the newest segment's indexes.
        reads = scans + min(pages, scans) + min(activity.uploads, scans)
        return _round_counts(
            PutObject=heads + pages,
            ListObjectsV2=activity.evictions + self.watch_nodes * scans,
            GetObject=self.watch_nodes * reads,
        )

    def count_shared(self, activities: Sequence[Activity]) -> Counter[str]:
        """Count the requests that belong to no partition, except for those of `count_listings`.

        Partitions may upload at the same moments or at unrelated ones, so this takes the mean of both cases.
        """
        uploads = [activity.uploads for activity in activities]
        together, apart = max(uploads, default=0), sum(uploads)
        both = self._count_for_bursts(activities, together) + self._count_for_bursts(activities, apart)
        mean = _round_counts(**{operation: number / 2 for operation, number in both.items()})
        return mean + self._count_periodic() + self._count_recovery_reads() + self._count_topic_checks(activities)

    @property
    def daily_listings(self) -> float:
        """How often each object is listed per day: by each sweep or else the full check, and each node's full scan."""
        interval_ms = self.remote.sweep_interval_ms
        sweeps = DAY_MS / max(interval_ms, HOUR_MS) if interval_ms else 0
        return max(0, 1 - sweeps) + (self.watch_nodes or 1) * sweeps + self.watch_nodes

    def count_listings(self, activities: Sequence[Activity]) -> Counter[str]:
        """Count the listings that grow with the archive: of all objects, and in watch mode of the heads."""
        objects = _OBJECTS_PER_SEGMENT * sum(activity.stored for activity in activities)
        daily = 30 * self.daily_listings * math.ceil(objects / _KEYS_PER_LIST)
        replaced = sum(self._count_page_writes(activity) for activity in activities if activity.expiries)
        heads_and_pages = replaced * _MONTHS_UNTIL_SWEPT + sum(1 + activity.pages for activity in activities)
        return _round_counts(ListObjectsV2=daily + self._scans * math.ceil(heads_and_pages / _KEYS_PER_LIST))

    @property
    def _scans(self) -> float:
        return self.watch_nodes * MONTH_MS / self.remote.refresh_interval_ms

    @property
    def _has_source(self) -> bool:
        return self.is_mirror or self.watch_nodes > 0

    def _count_expiry_rounds(self, activity: Activity) -> float:
        return min(activity.expiries, MONTH_MS / self.retention_check_ms)

    def _count_page_writes(self, activity: Activity) -> float:
        return activity.uploads / MAX_HEAD_ENTRIES + self._count_expiry_rounds(activity) if activity.pages else 0

    def _count_heads(self, activity: Activity) -> float:
        """A head is written once in each interval in which it changes."""
        intervals = MONTH_MS / self.remote.head_interval_ms
        changes = [activity.uploads, *[self._count_expiry_rounds(activity)] * _HEADS_PER_EXPIRY]
        return intervals * (1 - math.prod(max(0, 1 - number / intervals) for number in changes))

    def _count_for_bursts(self, activities: Sequence[Activity], bursts: int) -> Counter[str]:
        """Count the reports, deletes and ownership checks, if the uploads happen at *bursts* different moments."""
        nodes, uploads = self.watch_nodes or 1, sum(activity.uploads for activity in activities)
        expiries = sum(activity.expiries for activity in activities) * bursts / max(1, uploads)
        delete_rounds = nodes * _count_busy_intervals(expiries / nodes, self.retention_check_ms)
        return _round_counts(
            PutObject=nodes * self._count_report_writes(bursts / nodes),
            DeleteObjects=2 * delete_rounds,
            ListObjectsV2=0 if self.watch_nodes else self._count_ownership_checks(uploads, bursts, delete_rounds),
        )

    def _count_report_writes(self, bursts: float) -> float:
        """Count one node's reports. With a Kafka cluster, a file of the commit history precedes each."""
        if not self._has_source:
            return _count_busy_intervals(bursts, self.remote.groups_interval_ms)
        busy_ms, idle_ms = choose_report_intervals_ms(self.remote.head_interval_ms, self.default_age_ms)
        if self.is_mirror:
            busy_ms = self.remote.head_interval_ms  # it does not check more often
        return 2 * (_count_busy_intervals(bursts, max(1, busy_ms)) + MONTH_MS / idle_ms * _idle_share(bursts, idle_ms))

    def _count_ownership_checks(self, uploads: int, bursts: int, delete_rounds: float) -> float:
        steps = _count_busy_intervals(bursts, _ROLL_STEP_MS)
        before_commits = steps * _idle_share(bursts, COMMIT_WITHIN_MS)
        after_commits = steps + CHECKS_PER_CONCURRENT_UPLOAD * (uploads - steps)
        before_heads = _count_busy_intervals(bursts + 2 * delete_rounds, self.remote.head_interval_ms)
        before_retention = _count_busy_intervals(bursts, self.retention_check_ms) + delete_rounds
        periodic = MONTH_MS / OWNER_CHECK_INTERVAL_MS * _idle_share(bursts, OWNER_CHECK_INTERVAL_MS // 2)
        return before_commits + after_commits + before_heads + before_retention + periodic

    def _count_periodic(self) -> Counter[str]:
        """Count the snapshots of group offsets, and in watch mode the scans and the checks that the archive exists."""
        snapshots = MONTH_MS / self.remote.groups_interval_ms
        lists_per_snapshot = (self.watch_nodes or 1) + (_LISTS_PER_POLL if self._has_source else 0)
        return _round_counts(
            PutObject=snapshots,
            ListObjectsV2=snapshots * lists_per_snapshot + self._scans * _LISTS_PER_SCAN,
            GetObject=self._scans + self.watch_nodes * MONTH_MS / OWNER_CHECK_INTERVAL_MS,
        )

    def _count_recovery_reads(self) -> Counter[str]:
        """Count the reads of the recovery point that each node makes for its health, if nothing scrapes it."""
        nodes = self.watch_nodes or 1
        reads = nodes * MONTH_MS / MARGIN_MS if self._has_source else 0
        return _round_counts(ListObjectsV2=reads * _LISTS_PER_RECOVERY_READ, GetObject=reads * (nodes + 1))

    def _count_topic_checks(self, activities: Sequence[Activity]) -> Counter[str]:
        """Count the checks that no topic was emptied. Many idle topics share a listing."""
        uploads: Counter[str] = Counter()
        for activity in activities:
            uploads[activity.topic] += activity.uploads
        checks = (self.watch_nodes or 1) * MONTH_MS / TOPIC_CHECK_INTERVAL_MS
        if len(uploads) <= MAX_PROBED_TOPICS:
            return _round_counts(HeadObject=checks * len(uploads))
        probes = checks + sum(min(number, checks) for number in uploads.values())
        return _round_counts(HeadObject=probes, ListObjectsV2=checks * math.ceil(len(uploads) / _KEYS_PER_LIST))


def count_put_requests(size_bytes: int, part_bytes: int) -> Counter[str]:
    """Count the requests that store one object."""
    if is_single_put(size_bytes, part_bytes):
        return Counter(PutObject=1)
    return Counter(CreateMultipartUpload=1, UploadPart=-(-size_bytes // part_bytes), CompleteMultipartUpload=1)


def _idle_share(events: float, interval_ms: int) -> float:
    """Return the share of intervals without any of a month's *events*, which happen at random times."""
    return math.exp(-events * interval_ms / MONTH_MS)


def _count_busy_intervals(events: float, interval_ms: int) -> float:
    return MONTH_MS / interval_ms * (1 - _idle_share(events, interval_ms))


def _round_counts(**requests: float) -> Counter[str]:
    return +Counter({operation: round(number) for operation, number in requests.items()})
