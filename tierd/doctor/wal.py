"""Judges the write-ahead log: whether it is on, what it costs in this bucket, and which lifecycle rules affect it."""

from collections.abc import Iterator
from itertools import islice

from tierd.config.model import Settings
from tierd.config.s3 import FROZEN
from tierd.config.topic_settings import GIB
from tierd.config.units import show_ms
from tierd.doctor.results import Result, add_not_checked, passed, warned
from tierd.remote.errors import AccessRefused
from tierd.remote.features.bucket_config import BucketConfig, keeps_delete_markers
from tierd.remote.features.not_checked import NotChecked
from tierd.remote.features.storage_classes import MIN_BILLED_DAYS
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket
from tierd.status.text import money
from tierd.tiering.admin.cost_report import STANDARD, storage_price
from tierd.tiering.admin.deleted_billing import DeletedBilling, find_s3_billing

UNSEEN_CLASS = NotChecked(
    "no upload has shown the default storage class, which the write-ahead log gets",
    "run this again once tierd has records",
)
_OFF = "off: records are lost with the host until their segment is uploaded; remote.wal.interval.ms is 0"
_BRIEF_DAYS = 2
"""The daily sweep purges old versions within this time, so such a retention is no reason to warn."""
_PRICE_REMEDY = (
    f"keep deleted objects for at most {_BRIEF_DAYS} days, accept the price, or turn the WAL off "
    "(docs/operate/disks.md)"
)
_CLASS_REMEDY = "use a default storage class without a minimum duration"
_EXAMPLE_GIB_PER_DAY = 100
_EXAMPLE_DAYS = 30
_LISTED_OBJECTS = 1000


def judge_wal(settings: Settings, billing: DeletedBilling | None = None) -> Result:
    if (interval_ms := settings.remote.wal_interval_ms) is None:
        return passed(_OFF)
    billing = billing or DeletedBilling()
    found = f"on: new records are uploaded every {show_ms(interval_ms)}"
    if billing.duration is None:
        return add_not_checked(passed(found), billing.not_checked)
    prices = settings.prices
    known_days = billing.find_billed_days(settings.remote.sweep_interval_ms)
    days = _EXAMPLE_DAYS if known_days is None else known_days
    cost = storage_price(prices, days * _EXAMPLE_GIB_PER_DAY * GIB, billing.longest_billed_class)
    effect = f"every {days} days of it add" if known_days is None else "that adds"
    detail = (
        f"{found}; its deleted objects are billed {billing.duration}; records are stored twice for that time, and at "
        f"{_EXAMPLE_GIB_PER_DAY} GiB a day, {effect} {money(cost)} {prices.currency} a month"
    )
    if days <= _BRIEF_DAYS:
        return add_not_checked(passed(detail), billing.not_checked)
    remedy = _PRICE_REMEDY if billing.longest_billed_class is None else f"{_CLASS_REMEDY}, {_PRICE_REMEDY}"
    return add_not_checked(warned(detail, remedy), billing.not_checked)


def judge_s3_wal(
    settings: Settings, config: BucketConfig, folder: str, storage_class: str = STANDARD, *, may_purge: bool = True
) -> Result:
    """Judge the cost of the write-ahead log in S3, and the lifecycle rules that apply to it.

    *folder* is the key prefix of the objects, and *storage_class* the class that a new one gets. *may_purge* is False
    if the sweep lacks a permission that it needs to purge old versions.
    """
    sweeps_versions = may_purge and settings.remote.sweep_interval_ms > 0
    billing = find_s3_billing(config, folder, [storage_class], sweeps_versions=sweeps_versions)
    result = judge_wal(settings, billing)
    warnings = list(_find_rule_warnings(config, folder))
    remedies = [f"exclude {folder!r} from these actions"] if warnings else []
    is_purged = sweeps_versions and config.lists_versions
    if settings.remote.wal_interval_ms is not None and not is_purged and keeps_delete_markers(config, folder):
        warnings.append("each deleted object leaves a delete marker, and these slow down every start and restore")
        remedies.append(f"give {folder!r} a rule with NoncurrentVersionExpiration and ExpiredObjectDeleteMarker")
    if not may_purge and config.versioning and (warnings or result.remedy):
        remedies.append("to let the sweep purge instead, allow s3:ListBucketVersions and s3:DeleteObjectVersion")
    if not remedies:
        return result
    return warned("; ".join([result.detail, *warnings]), "; ".join(filter(None, [*remedies, result.remedy])))


def find_wal_object(bucket: Bucket) -> ObjectInfo | None:
    """Return an object whose storage class stands in for that of a probe. Raises RemoteUnavailable."""
    try:
        listed = islice(bucket.store.list(bucket.keys.wal_folder), _LISTED_OBJECTS)
        return max(listed, key=lambda info: info.modified_ms, default=None)
    except AccessRefused as error:
        if not error.denied:
            raise
        return None


def _find_rule_warnings(config: BucketConfig, folder: str) -> Iterator[str]:
    """The objects can have any size."""
    for rule in config.rules_for_folder(folder):
        if rule.has_unknown_scope:
            continue
        name = f"lifecycle rule {rule.name!r}"
        if rule.expires:
            yield f"{name} expires its objects, which after the loss of the host have the only copy of recent records"
        for storage_class in rule.moves_to:
            yield f"{name} moves its objects to {_describe_class(storage_class)}"
        for storage_class in rule.moves_old_versions_to if config.versioning != "" else ():
            yield f"{name} moves its old versions to {_describe_class(storage_class)}"


def _describe_class(name: str) -> str:
    minimum = f" and at least {MIN_BILLED_DAYS[name]} days" if name in MIN_BILLED_DAYS else ""
    unreadable = ", and where a recovery cannot read them" if name in FROZEN else ""
    return f"{name}, which bills a transition{minimum} for each{unreadable}"
