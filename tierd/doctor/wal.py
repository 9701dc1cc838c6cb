"""Judges the write-ahead log: whether it is on, what it costs in this bucket, and which lifecycle rules affect it."""

from collections.abc import Iterator

from tierd.config.model import Settings
from tierd.config.s3 import FROZEN
from tierd.config.topic_settings import GIB
from tierd.config.units import show_ms
from tierd.doctor.results import Result, passed, warned
from tierd.remote.features.bucket_config import BucketConfig
from tierd.status.text import money
from tierd.tiering.admin.cost_report import storage_price
from tierd.tiering.admin.wal_costs import MIN_BILLED_DAYS, describe_s3_retention

_OFF = "off: records are lost with the host until their segment is uploaded; remote.wal.interval.ms=5s turns it on"
_PRICE_REMEDY = "keep deleted objects only briefly, accept the price, or turn it off (docs/recover/wal.md)"
_EXAMPLE_GIB_PER_DAY = 100


def judge_wal(settings: Settings, retention: str | None = None) -> Result:
    """*retention* says how long the bucket keeps deleted objects, if it does."""
    if (interval_ms := settings.remote.wal_interval_ms) is None:
        return passed(_OFF)
    found = f"on: new records are uploaded every {show_ms(interval_ms)}"
    if retention is None:
        return passed(found)
    prices = settings.prices
    cost = storage_price(prices, 30 * _EXAMPLE_GIB_PER_DAY * GIB, None)
    return warned(
        f"{found}; its deleted objects are billed {retention}; records are stored twice for that time, and at "
        f"{_EXAMPLE_GIB_PER_DAY} GiB a day, every 30 days of it add {money(cost)} {prices.currency} a month",
        _PRICE_REMEDY,
    )


def judge_s3_wal(settings: Settings, config: BucketConfig, folder: str) -> Result:
    """*folder* is the key prefix of the objects."""
    retention = describe_s3_retention(config, folder, sweeps_versions=settings.remote.sweep_versions)
    result = judge_wal(settings, retention)
    if not (warnings := list(_find_rule_warnings(config, folder))):
        return result
    remedies = (f"exclude {folder!r} from these actions", result.remedy)
    return warned("; ".join([result.detail, *warnings]), "; ".join(filter(None, remedies)))


def _find_rule_warnings(config: BucketConfig, folder: str) -> Iterator[str]:
    """The objects have no tags, and can have any size."""
    for rule in config.rules or ():
        if rule.tagged or not (folder.startswith(rule.prefix) or rule.prefix.startswith(folder)):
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
