"""Decides which heads (per-partition metadata objects) a startup must rewrite. No bucket access.

See remote/PROTOCOLS.md, "When heads are written".
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from tierd.archive.catalog.catalog import Catalog
from tierd.base.ids import PartitionId
from tierd.remote.metadata.heads import StoredHead, page_key
from tierd.remote.object_keys import HeadKey, Keys
from tierd.remote.store import ObjectInfo
from tierd.storage.view import PartitionView

_MAX_LATER_CLAIMS = 16
"""A reader needs the claims after a head's epoch, so an idle partition's head is rewritten once there are this many."""


@dataclass(frozen=True, slots=True)
class HeadListing:
    """The listed heads and head pages."""

    heads: Mapping[HeadKey, ObjectInfo]
    others: Mapping[str, ObjectInfo]
    """The remaining objects of the folder by key, among them the pages."""

    @classmethod
    def of(cls, keys: Keys, listed: Iterable[ObjectInfo]) -> HeadListing:
        heads, others = {}, {}
        for info in listed:
            if isinstance(key := keys.parse(info.key), HeadKey):
                heads[key] = info
            else:
                others[info.key] = info
        return cls(heads, others)


@dataclass(frozen=True, slots=True)
class HeadPlan:
    """What a run does with the heads once it holds the claim."""

    outdated: tuple[PartitionId, ...] = ()
    """The heads to write in addition to the dirty ones."""
    known: Mapping[PartitionId, StoredHead | None] = field(default_factory=dict)
    """The heads whose next write needs no GET, without entries. None means that there is no head."""


def find_unchanged(keys: Keys, listing: HeadListing, written: Iterable[StoredHead]) -> dict[PartitionId, StoredHead]:
    """Return those of the *written* heads that the bucket still has, with all their pages."""
    listed = {info.key: info for info in listing.heads.values()}
    unchanged = {}
    for stored in written:
        head = stored.head
        info = listed.get(keys.head(head.topic, head.topic_id, head.partition))
        if info is None or not stored.etag or info.etag != stored.etag:
            continue
        pages = [listing.others.get(page_key(keys, head, page)) for page in head.pages]
        if all(page is not None and page.modified_ms <= info.modified_ms for page in pages):
            unchanged[PartitionId(head.topic_id, head.partition)] = stored
    return unchanged


def plan_heads(
    catalog: Catalog,
    listing: HeadListing,
    unchanged: Mapping[PartitionId, StoredHead],
    views: Iterable[PartitionView],
    *,
    must_fence: bool,
    claimed: Sequence[int] = (),
) -> HeadPlan:
    """Select the heads to write: all if the run *must_fence* another writer, otherwise those that are out of date.

    *claimed* has the epochs of the earlier claims, ascending.
    """
    oldest_epoch = claimed[-_MAX_LATER_CLAIMS] if len(claimed) >= _MAX_LATER_CLAIMS else -1
    listed = {PartitionId(key.topic_id, key.partition) for key in listing.heads}
    local_losses = {view.id for view in views if view.lost}
    outdated: list[PartitionId] = []
    known: dict[PartitionId, StoredHead | None] = {}
    for row in catalog.partitions():
        part, stored = row.part, unchanged.get(row.part)
        if stored is not None:
            # A run may have crashed between writing an accepted gap and applying it to the catalog.
            is_current = all(catalog.is_known_gap(part, gap.start, gap.stop) for gap in stored.head.gaps)
            is_current &= stored.head.epoch > oldest_epoch and all(page.totals for page in stored.head.pages)
            if not stored.head.compacted_below:  # otherwise its entries tell which segments were measured
                known[part] = stored
        elif part in listed:
            is_current = False
        else:
            is_current = row.copied_to is None and not row.log_start  # a head would have nothing to record
            known[part] = None
        if must_fence or not is_current or part in local_losses:
            outdated.append(part)
    return HeadPlan(tuple(outdated), known)
