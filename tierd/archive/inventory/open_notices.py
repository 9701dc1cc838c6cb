"""Finds the notices that `tierd status` reports (LAYOUT.md, "Notices"), in the bucket or in a catalog."""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.inventory.document_cache import DocumentCache
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.metadata.heads import HeadFields
from tierd.remote.metadata.json_document import DocumentCodec
from tierd.remote.metadata.notices import NOTICE, Notice, list_notices
from tierd.remote.status.notices import OpenNotice
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup

_CATALOG_KEY = "open_notices"


@dataclass(frozen=True, slots=True)
class _Saved:
    notices: tuple[OpenNotice, ...]


_SAVED = DocumentCodec(_Saved)


def find_open_notices(
    notices: Iterable[Notice], heads: Mapping[PartitionId, HeadFields], url: str
) -> tuple[OpenNotice, ...]:
    """Return the notices that are not acknowledged, unless all their records have expired or been erased. No I/O."""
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

    def read(self, group: TaskGroup) -> Collection[Notice]:
        """Raises RemoteUnavailable."""
        return self._notices.refresh(list_notices(self._bucket.store, self._bucket.keys), group).values()


def read_open_notices(inventory: BucketInventory) -> tuple[OpenNotice, ...]:
    """Read the open notices after a scan of the whole bucket. Blocking. Raises RemoteUnavailable."""
    with inventory.bucket.transfers.group() as group:
        notices = NoticeReader(inventory.bucket).read(group)
    return find_open_notices(notices, inventory.heads, inventory.bucket.url)


def save_open_notices(catalog: Catalog, notices: tuple[OpenNotice, ...]) -> None:
    """Record them for the status of a stopped daemon. Blocking. Raises DiskFull."""
    catalog.put(_CATALOG_KEY, _SAVED.encode(_Saved(notices)).decode())


def load_open_notices(catalog: Catalog) -> tuple[OpenNotice, ...]:
    """Return the notices that were open when the daemon last read the bucket."""
    if (text := catalog.get(_CATALOG_KEY)) is not None:
        with suppress(CorruptFile):  # a later release wrote them, and the next start reads them again
            return _SAVED.parse(text.encode(), _CATALOG_KEY).notices
    return ()
