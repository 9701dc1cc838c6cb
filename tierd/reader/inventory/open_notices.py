"""Finds the notices and the problems that a bucket records."""

import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import subtract
from tierd.config.model import RemoteSettings
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.metadata_reader import DocumentCache
from tierd.reader.inventory.partition_scanner import FOR_LISTING, FOR_STATUS
from tierd.reader.listing.reported_coverage import find_unverified_ranges, qualify_name
from tierd.remote.format.documents import DocumentCodec
from tierd.remote.format.heads import HeadFields, LossMap
from tierd.remote.format.notices import NOTICE, Notice, UnverifiedRange, list_notices
from tierd.remote.format.views import ArchivedPartition
from tierd.remote.object_keys import HeadKey, TopicFileKey
from tierd.remote.stores.factory import Bucket
from tierd.status.problems import OpenNotice, Problem, ProblemKind
from tierd.status.stored_problems import StoredOffsets, find_stored_problems

if TYPE_CHECKING:
    from tierd.reader.inventory.bucket_inventory import BucketInventory

# --- Finds the notices that commands report (LAYOUT.md, "Notices"), in the bucket or in a catalog.
_OPEN_KEY = "open_notices"
_PENDING_KEY = "pending_notices"


@dataclass(frozen=True, slots=True)
class OpenNotices:
    """The notices that are not acknowledged. It is stored in the catalog, so the field names are a format."""

    notices: tuple[OpenNotice, ...] = ()
    """Those of displaced records."""
    unverified: tuple[UnverifiedRange, ...] = ()

    def with_pending(self, pending: Iterable[Notice]) -> OpenNotices:
        """Add the notices that may not be in the bucket yet."""
        known = {item.notice_id for item in self.unverified}
        added = (item for item in find_unverified_ranges(pending) if item.notice_id not in known)
        return OpenNotices(self.notices, (*self.unverified, *added))


@dataclass(frozen=True, slots=True)
class _Pending:
    notices: tuple[Notice, ...]


_OPEN = DocumentCodec(OpenNotices)
_PENDING = DocumentCodec(_Pending)


def find_open_notices(notices: Collection[Notice], heads: Mapping[PartitionId, HeadFields], url: str) -> OpenNotices:
    """Return the notices that `tierd status` reports. No I/O."""
    unverified = tuple(item for item in find_unverified_ranges(notices) if not item.acknowledged)
    return OpenNotices(_find_displaced(notices, heads, url), unverified)


def _find_displaced(
    notices: Iterable[Notice], heads: Mapping[PartitionId, HeadFields], url: str
) -> tuple[OpenNotice, ...]:
    """Return the displaced records that are not acknowledged, unless all of them have expired or been erased."""
    topics = {(head.topic, head.topic_id) for head in heads.values()}
    found = []
    for notice in sorted(notices, key=lambda notice: (notice.topic, notice.partition, notice.noticed_ms)):
        if notice.acknowledged is not None or (kept := notice.displaced) is None:
            continue
        head = heads.get(PartitionId(kept.topic_id, notice.partition))
        start = notice.start if head is None else max(notice.start, head.log_start, head.erased_end)
        kept_to = notice.stop if head is None else max(start, head.copied_to or 0)
        stop = kept_to if kept.is_reuse else notice.stop
        if start >= stop:
            continue
        # A replay under its own name creates a newer topic, to which the plain name then passes.
        is_name_taken = any(name == kept.topic and topic_id != kept.topic_id for name, topic_id in topics)
        found.append(
            OpenNotice(
                topic=notice.topic,
                topic_id=str(notice.topic_id),
                partition=notice.partition,
                notice_id=str(notice.notice_id),
                start=start,
                stop=stop,
                kept_as=f"{kept.topic}.{kept.topic_id}" if is_name_taken else kept.topic,
                kept_to=kept_to,
                url=url,
                is_reuse=kept.is_reuse,
            )
        )
    return tuple(found)


class NoticeReader:
    """Reads the bucket's notices. Unchanged ones are read once. Blocking, and not thread-safe."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._notices = DocumentCache(lambda key: NOTICE.get(bucket.store, key)[0])

    def read(self, prefix: str | None = None) -> Collection[Notice]:
        """Return all notices, or those whose key starts with *prefix*. Raises RemoteUnavailable."""
        listed = list_notices(self._bucket.store, self._bucket.keys, prefix)
        with self._bucket.transfers.group() as group:
            return self._notices.refresh(listed, group).values()


def read_unverified_ranges(bucket: Bucket, topic: str | None = None) -> tuple[UnverifiedRange, ...]:
    """Read the unverified ranges of the topics with one name, or else of all, including the acknowledged ones.

    Blocking. Raises RemoteUnavailable.
    """
    prefix = None if topic is None else bucket.keys.notices_name_prefix(topic)
    notices = NoticeReader(bucket).read(prefix)
    return find_unverified_ranges(notice for notice in notices if topic in (None, notice.topic))


def read_open_notices(inventory: BucketInventory) -> OpenNotices:
    """Read the open notices after a scan of the whole bucket. Blocking. Raises RemoteUnavailable."""
    return find_open_notices(NoticeReader(inventory.bucket).read(), inventory.heads, inventory.bucket.url)


def save_open_notices(catalog: Catalog, notices: OpenNotices) -> None:
    """Record them for the status of a stopped daemon. Blocking. Raises DiskFull."""
    catalog.put(_OPEN_KEY, _OPEN.encode(notices).decode())


def load_open_notices(catalog: Catalog) -> OpenNotices:
    """Return the notices that were open when the daemon last read the bucket."""
    if (text := catalog.get(_OPEN_KEY)) is not None:
        with suppress(CorruptFile):  # a later release wrote them, and the next start reads them again
            return _OPEN.parse(text.encode(), _OPEN_KEY)
    return OpenNotices()


def save_pending_notices(catalog: Catalog, notices: Iterable[Notice]) -> None:
    """Record the notices that must still be written to the bucket. Blocking. Raises DiskFull."""
    catalog.put(_PENDING_KEY, _PENDING.encode(_Pending(tuple(notices))).decode())


def load_pending_notices(catalog: Catalog) -> tuple[Notice, ...]:
    """Raises CorruptFile."""
    text = catalog.get(_PENDING_KEY)
    return () if text is None else _PENDING.validate(json.loads(text), _PENDING_KEY).notices


# --- Lists the problems that a bucket records, for `tierd status --remote`. Blocking.
def scan_recorded_problems(
    inventory: BucketInventory, remote: RemoteSettings
) -> tuple[list[Problem], tuple[UnverifiedRange, ...]]:
    """Return the problems, and the unverified ranges that are not acknowledged. Raises RemoteUnavailable.

    The problems are the losses that are not accepted, displaced records and corrupt metadata objects. Like `tierd ls`,
    it lists only the newest objects of a long partition.
    """
    problems: list[Problem] = []
    topics = sorted(inventory.scan(FOR_STATUS, depth=FOR_LISTING).values(), key=lambda topic: topic.name)
    for topic in topics:
        for number, partition in enumerate(topic.partitions):
            problems += find_stored_problems(_collect_offsets(inventory, TopicPartition(topic.name, number), partition))
    notices = read_open_notices(inventory)
    problems += (Problem.of_notice(notice, remote) for notice in notices.notices)
    problems += _list_corrupt_objects(inventory)
    names = {topic.topic_id: topic.name for topic in topics}
    named = (item if names.get(item.part.topic_id) == item.topic else qualify_name(item) for item in notices.unverified)
    return problems, tuple(named)


def _list_corrupt_objects(inventory: BucketInventory) -> Iterator[Problem]:
    for key in inventory.unreadable:
        parsed = inventory.bucket.keys.parse(key)
        yield Problem(
            ProblemKind.ROTTEN_HEAD,
            "cannot parse this metadata object; run `tierd verify`",
            topic=parsed.topic if isinstance(parsed, HeadKey | TopicFileKey) else None,
            partition=parsed.partition if isinstance(parsed, HeadKey) else None,
            path=key,
        )


def _collect_offsets(inventory: BucketInventory, name: TopicPartition, partition: ArchivedPartition) -> StoredOffsets:
    losses = LossMap.of(inventory.heads.get(partition.remote.id))
    never_uploaded = tuple(span for span in losses.never_uploaded if span[1] > partition.log_start)
    lost = tuple(subtract(partition.remote.lost, losses.recorded))
    return StoredOffsets(
        name=name,
        remote=replace(partition.remote, lost=lost, accepted=losses.gap_spans, never_uploaded=never_uploaded),
        local_start=partition.log_end,
        is_bucket_only=True,
        awaited_starts=[gap.start for gap in partition.awaited],
    )
