"""`tierd thaw`: requests S3 restores of objects in an archive storage class (Glacier), so that they become readable."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from tierd.base.errors import UsageError
from tierd.config.topic_names import matches_any
from tierd.remote.features.glacier import ColdObject, GlacierState, GlacierStore, as_glacier_store
from tierd.remote.object_keys import SegmentObject
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.priority import Priority

TIERS = ("Standard", "Bulk", "Expedited")
_DURATIONS = {
    ("GLACIER", "Expedited"): "1 to 5 minutes",
    ("GLACIER", "Standard"): "3 to 5 hours",
    ("GLACIER", "Bulk"): "5 to 12 hours",
    ("DEEP_ARCHIVE", "Expedited"): "up to 12 hours: this class has no Expedited tier, so Standard is used",
    ("DEEP_ARCHIVE", "Standard"): "up to 12 hours",
    ("DEEP_ARCHIVE", "Bulk"): "up to 48 hours",
    ("INTELLIGENT_TIERING", "Expedited"): "minutes, or up to 12 hours from the deep archive tier (which uses Standard)",
    ("INTELLIGENT_TIERING", "Standard"): "3 to 5 hours, or up to 12 hours from the deep archive tier",
    ("INTELLIGENT_TIERING", "Bulk"): "5 to 12 hours, or up to 48 hours from the deep archive tier",
}
"""The durations documented by AWS. Other servers may differ."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ThawSummary:
    """The restore status of the objects in one storage class."""

    storage_class: str
    takes: str
    """How long a restore from this storage class usually takes."""
    objects: int = 0
    bytes: int = 0
    readable: int = 0
    """Already restored and not yet expired."""
    under_way: int = 0
    """A restore was requested earlier and is in progress."""
    asked: int = 0
    """A restore was requested by this run, or would be in a dry run."""

    @property
    def ready(self) -> bool:
        return self.readable == self.objects


def thaw(bucket: Bucket, topics: Sequence[str], *, days: int, tier: str, dry: bool) -> list[ThawSummary]:
    """Request a restore of the archived objects of *topics*, or of all topics. No object is requested twice. Raises
    UsageError if the store has no archive storage classes, RequestRefused, RemoteUnavailable."""
    store = as_glacier_store(bucket.store)
    if store is None:
        raise UsageError(
            f"{bucket.url} is not an S3 bucket, so tierd cannot thaw its objects; in Azure, move archived blobs to an"
            " online tier with `az storage blob set-tier`"
        )
    summaries: dict[str, ThawSummary] = {}
    with bucket.transfers.group(Priority.BULK) as group:
        for cold, state in group.imap(
            partial(_request_restore, store, days, tier, dry), _wanted(bucket, store, topics)
        ):
            takes = _DURATIONS.get((cold.storage_class, tier), "an unknown time, depending on the server")
            summary = summaries.get(cold.storage_class, ThawSummary(storage_class=cold.storage_class, takes=takes))
            summaries[cold.storage_class] = _count(summary, cold, state)
    return [summaries[name] for name in sorted(summaries)]


def _wanted(bucket: Bucket, store: GlacierStore, topics: Sequence[str]) -> Iterator[ColdObject]:
    for cold in store.list_cold(bucket.keys.prefix):
        key = bucket.keys.parse(cold.key)
        topic = key.name.topic if isinstance(key, SegmentObject) else None
        if key is not None and (not topics or topic is None or matches_any(topic, topics)):
            yield cold


def _request_restore(
    store: GlacierStore, days: int, tier: str, dry: bool, cold: ColdObject
) -> tuple[ColdObject, GlacierState]:
    """Request a restore if one is needed, and return the object's previous state."""
    status = store.thawing(cold.key)
    if status.state is GlacierState.FROZEN and not dry:
        is_deep = status.deep_tier or status.storage_class == "DEEP_ARCHIVE"
        store.thaw(cold.key, status.storage_class, days, "Standard" if is_deep and tier == "Expedited" else tier)
    return cold, status.state


def _count(summary: ThawSummary, cold: ColdObject, state: GlacierState) -> ThawSummary:
    return replace(
        summary,
        objects=summary.objects + 1,
        bytes=summary.bytes + cold.size,
        readable=summary.readable + (state is GlacierState.READABLE),
        under_way=summary.under_way + (state is GlacierState.UNDER_WAY),
        asked=summary.asked + (state is GlacierState.FROZEN),
    )
