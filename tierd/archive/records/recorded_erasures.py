"""Describes the erasures of an archive so that they can be repeated on a copy of its earlier objects. Blocking.

docs/recover/damaged-bucket.md uses this through `tierd ls --as-of TIME --json`.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, fields
from itertools import groupby

from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.inventory.head_summary import HeadSummary
from tierd.base.ids import PartitionId
from tierd.remote.as_of.erasures import find_erasure
from tierd.remote.features.versioning import as_version_reader
from tierd.remote.metadata.heads import ALL_OFFSETS, HEAD, HeadFields
from tierd.remote.object_keys import OFFSET_DIGITS, HeadKey, Keys

_ERASURE_FIELDS = tuple(item.name for item in fields(HeadFields) if item.name.startswith("erased_"))
_OFFSET_FIELDS = ("log_start", "copied_to", "begun_at", "kept_from")


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordedErasure:
    """What is erased of one partition. Keys are relative to the archive's prefix."""

    topic: str
    topic_id: str
    partition: int
    head_key: str
    head_fields: Mapping[str, object] | None
    """The values with which a head records the erasure. None if the partition did not exist at that time.

    A partition that existed has them even if the bucket had no object `head_key` then, as when all its records were in
    the write-ahead log. An as-of read builds a head for it.
    """
    key_ranges: tuple[tuple[str, str], ...]
    """The keys [start, stop) of the erased segments and their key index. They omit a segment with later records."""


def list_erasures(inventory: BucketInventory) -> list[RecordedErasure]:
    """Return the erasures in an as-of scan of all topics, and those of the partitions that did not exist at that time.

    Raises CorruptFile for a page, and RemoteUnavailable.
    """
    bucket = inventory.bucket
    keys, reader = bucket.keys, as_version_reader(bucket.store)
    assert reader is not None
    found = []
    for key, versions in groupby(reader.iter_versions(keys.partitions_folder), lambda version: version.key):
        if not isinstance(name := keys.parse(key), HeadKey):
            continue
        if (head := inventory.heads.get(PartitionId(name.topic_id, name.partition))) is not None:
            if head.erased_end or head.erased_before_epoch:
                found.append(_describe(keys, name, head.erased_end, head))
        elif erasure := find_erasure(reader, bucket.transfers, key, versions):
            found.append(_describe(keys, name, ALL_OFFSETS if erasure.erased_all else erasure.erased_to, None))
    return found


def _select_fields(head: HeadSummary) -> dict[str, object]:
    stored = json.loads(HEAD.encode(head.with_entries(())))
    scalars = {field: getattr(head, field) for field in _ERASURE_FIELDS + _OFFSET_FIELDS}
    return scalars | {"expiry": stored.get("expiry")}


def _describe(keys: Keys, key: HeadKey, end: int, head: HeadSummary | None) -> RecordedErasure:
    def find_range(folder: str, stop: int) -> tuple[str, str]:
        start = folder.removeprefix(keys.prefix)
        return start, f"{start}{stop:0{OFFSET_DIGITS}d}"

    name = key.topic, key.topic_id, key.partition
    first_kept = None if head is None else next(head.read_between(end, ALL_OFFSETS), None)
    kept_from = end if first_kept is None else min(end, first_kept.base)
    return RecordedErasure(
        topic=key.topic,
        topic_id=str(key.topic_id),
        partition=key.partition,
        head_key=keys.head(*name).removeprefix(keys.prefix),
        head_fields=None if head is None else _select_fields(head),
        key_ranges=(find_range(keys.partition_folder(*name), kept_from), find_range(keys.index_prefix(*name), end)),
    )
