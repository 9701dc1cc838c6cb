"""Finds out for how long a bucket bills the deleted objects of the write-ahead log, for `doctor` and `cost`. No I/O."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from math import ceil

from tierd.base.text import counted
from tierd.config.topic_settings import DAY_MS
from tierd.remote.features.bucket_config import (
    BucketConfig,
    find_days_until_expiry,
    find_unchecked_rules,
    find_unchecked_versioning,
)
from tierd.remote.features.not_checked import GOOGLE_SOFT_DELETE, NotChecked, unknown_protection
from tierd.remote.features.protection import Protection
from tierd.remote.features.server import ServerKind
from tierd.remote.features.storage_classes import MIN_BILLED_DAYS, find_unknown_classes

_PURGE_AGE_DAYS = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class DeletedBilling:
    retention: str | None = None
    """Says how long the bucket keeps deleted objects, if it is known to."""
    rule_days: int | None = None
    """A lifecycle rule ends the retention after this many days."""
    is_purged: bool = False
    """The sweep ends the retention."""
    storage_classes: Collection[str] = ()
    """The classes of the objects."""
    not_checked: tuple[NotChecked, ...] = ()
    """Further reasons for which they may be billed."""

    @property
    def longest_billed_class(self) -> str | None:
        """The class with the longest minimum duration, or None if none has one."""
        billed = (name for name in self.storage_classes if name in MIN_BILLED_DAYS)
        return max(billed, key=MIN_BILLED_DAYS.__getitem__, default=None)

    def find_billed_days(self, sweep_interval_ms: int) -> int | None:
        """Return for how many days deleted objects are billed, if only a rule or the sweep decides that."""
        if self.longest_billed_class is not None:
            return None
        limits = [] if self.rule_days is None else [self.rule_days]
        if self.is_purged and sweep_interval_ms:
            limits.append(_PURGE_AGE_DAYS + ceil(sweep_interval_ms / DAY_MS))
        return min(limits, default=None)

    @property
    def duration(self) -> str | None:
        """Completes "deleted objects are billed ...". None if they are not known to be."""
        if (name := self.longest_billed_class) is None:
            return self.retention
        minimum = f"for the minimum of {MIN_BILLED_DAYS[name]} days in {name}"
        return minimum if self.retention is None else f"{minimum}, and {self.retention}"


def find_s3_billing(
    config: BucketConfig, folder: str, storage_classes: Collection[str], *, sweeps_versions: bool
) -> DeletedBilling:
    """Return how S3 retains and bills deleted objects. *folder* is the key prefix of the objects."""
    is_purged = sweeps_versions and config.lists_versions
    rule_days = find_days_until_expiry(config, folder)
    not_checked = (*find_unknown_classes(storage_classes, config.server), *_find_unchecked_in_s3(config, folder))
    return DeletedBilling(
        retention=_describe_s3_retention(config, rule_days, is_purged=is_purged),
        rule_days=None if config.lock else rule_days,
        is_purged=is_purged and not config.lock,
        storage_classes=storage_classes,
        not_checked=tuple(dict.fromkeys(not_checked)),
    )


def find_azure_billing(protection: Protection, tiers: Collection[str]) -> DeletedBilling:
    effects = protection.describe()
    known = " and ".join(filter(None, effects.values()))
    unknown = [unknown_protection(feature) for feature, effect in effects.items() if effect is None]
    return DeletedBilling(
        retention=f"because {known}" if known else None,
        storage_classes=tiers,
        not_checked=(*find_unknown_classes(tiers, ServerKind.AZURE), *unknown),
    )


def _describe_s3_retention(config: BucketConfig, rule_days: int | None, *, is_purged: bool) -> str | None:
    if config.versioning != "Enabled" and not config.lock:
        return None
    lock = f"at least as long as Object Lock requires: {config.lock}"
    if is_purged:
        return lock if config.lock else "until the sweep deletes old versions"
    if rule_days is None:
        return "indefinitely, unless old versions are deleted" + (f", and {lock}" if config.lock else "")
    return lock if config.lock else f"until a lifecycle rule expires old versions, after {counted(rule_days, 'day')}"


def _find_unchecked_in_s3(config: BucketConfig, folder: str) -> Iterator[NotChecked]:
    if config.server is ServerKind.GOOGLE:
        yield GOOGLE_SOFT_DELETE
    yield from find_unchecked_versioning(config)
    yield from find_unchecked_rules(config, config.rules_for_folder(folder))
