"""The settings that a mode accepts but ignores, and the warnings about them. No other module lists them."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from tierd.config.model import ARCHIVE, MIRROR, OWN, WATCH, Settings
from tierd.config.topic_definitions import BY_NAME
from tierd.config.topic_names import matches_any
from tierd.config.topic_precedence import ADOPTED, MIRROR_FORCED, is_internal

_DAEMON_SETTINGS: Final = (
    # The modes that ignore the settings, the reason, and patterns of their paths.
    (
        (OWN, ARCHIVE, MIRROR),
        "only watch mode reads a Kafka broker's logs",
        # `serving` refuses watch.bootstrap and watch.kafka.config.
        (
            "watch.client*",
            "watch.deleted.*",
            "watch.log.*",
            "watch.pin*",
            "watch.rescan.*",
            "watch.topics.*",
        ),
    ),
    ((OWN, ARCHIVE, WATCH), "only mirror mode fetches from a Kafka cluster", ("mirror.*",)),
    ((MIRROR,), "a full disk stops fetching, and no record is dropped", ("tierd.disk.drop.bytes",)),
    ((OWN, MIRROR), "the owner of a bucket does not poll it", ("remote.refresh.interval.ms",)),
    (
        (WATCH, ARCHIVE, MIRROR),
        "clients cannot create topics or produce",
        (
            "auto.create.topics.enable",
            "num.partitions",
            "remote.wal.acks.interval.ms",
            "tierd.accept.any.replication.factor",
            "transaction.*",
            "transactional.id.expiration.ms",
            "tierd.transactions.memory.bytes",
        ),
    ),
    ((WATCH, ARCHIVE), "clients cannot create topics or produce", ("tierd.disk.slow.bytes",)),
    ((WATCH,), "Kafka deletes its own segments; watch.pin.max.bytes limits the pins", ("tierd.disk.evict.bytes",)),
    ((ARCHIVE,), "there are no local segments", ("tierd.disk.evict.bytes", "tierd.disk.drop.bytes")),
    (
        (ARCHIVE,),
        "the bucket is only read",
        (
            "remote.chunk.bytes",
            "remote.compression",
            "remote.copy.threads",
            "remote.encryption.key.active",
            "remote.groups.interval.ms",
            "remote.head.interval.ms",
            "remote.index.*",
            "remote.part.bytes",
            "remote.retry.max.ms",
            "remote.s3.allow.unconditional.writes",
            "remote.s3.sse.kms.*",
            "remote.s3.storage.class.*",
            "remote.segment.tag.enable",
            "remote.sweep.*",
            "remote.timestamp.scan.enable",
            "remote.upload.bytes.per.second",
            "remote.wal.*",
        ),
    ),
    ((ARCHIVE,), "nothing is verified on a schedule; run `tierd verify`", ("remote.verify.*",)),
)

WATCH_TOPIC_SETTINGS: Final = frozenset(
    {"cleanup.policy", "remote.log.copy.disable", "remote.storage.enable", "retention.bytes", "retention.ms"}
    | {"tierd.archive.max.age.ms", "tierd.copy.lag.ms", "tierd.delete.delay.ms"}
)
"""The settings that apply to the archive in watch mode. Kafka's own settings govern the local log."""
_READ_BY_UPLOADS: Final = frozenset({"index.interval.bytes", "max.compaction.lag.ms"})
_CHECKED_ON_PRODUCE: Final = ("max.message.bytes", "message.timestamp.*")
_NEVER_READ: Final = frozenset(
    {"compression.type", "min.insync.replicas", "remote.log.delete.on.disable"}
    | {name for name, rule in BY_NAME.items() if rule.field is None}
)


def find_ignored_settings(settings: Settings, given: Iterable[str]) -> Iterator[str]:
    """Yield one warning for each reason to ignore settings. *given* has the paths of the explicit daemon settings."""
    by_reason: dict[str, list[str]] = defaultdict(list)
    for path in given:
        for modes, why, patterns in _DAEMON_SETTINGS:
            if settings.mode in modes and matches_any(path, patterns):
                by_reason[why].append(path)
    defaults = {**settings.environment_defaults, **settings.defaults, **settings.set_overrides}
    for table, names in ((None, defaults), *settings.topics.items()):
        for name in names:
            if (reason := _explain_topic_setting(settings, table, name)) is not None:
                by_reason[reason].append(f"defaults.{name}" if table is None else f'topics."{table}".{name}')
    for reason, paths in by_reason.items():
        yield f"{_name_settings(paths)} ignored in {settings.mode} mode: {reason}"


def _explain_topic_setting(settings: Settings, table: str | None, name: str) -> str | None:
    """Return why the mode ignores the setting *name* in `[topics]`, or as a default if *table* is None."""
    if name in _NEVER_READ:
        return "tierd only reports the value to clients"
    if settings.mode == OWN or (table is not None and is_internal(table)):  # every mode has its own internal topics
        return None
    if settings.is_archive:
        return "the bucket is only read; configure topics where they are written"
    if settings.mode == MIRROR:
        is_ignored = name in MIRROR_FORCED or matches_any(name, _CHECKED_ON_PRODUCE)
        return "every fetched batch is archived unchanged" if is_ignored else None
    if name not in WATCH_TOPIC_SETTINGS | _READ_BY_UPLOADS:
        return "Kafka's own topic settings govern its logs"
    if table is None and name in ADOPTED and name != "tierd.archive.max.age.ms":
        return 'a default never deletes archived records; to cover all topics, use [topics."*"] instead'
    if name == "tierd.delete.delay.ms":
        return "expired objects stay for 1d, except those of topics that Kafka has deleted"
    return None


def _name_settings(paths: list[str], limit: int = 8) -> str:
    more = f" and {len(paths) - limit} more" if len(paths) > limit else ""
    return f"{', '.join(paths[:limit])}{more} {'is' if len(paths) == 1 else 'are'}"
