"""The daemon's settings as an immutable, typed model.

Each field is annotated with its path in tierd.toml, its value type and its description. `load.load` builds a
`Settings`, and docs/reference/settings.md is generated from these annotations.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

from pydantic.fields import FieldInfo

from tierd.config.bucket import S3, Azure, Encryption, Prices
from tierd.config.listeners import AccessSettings, Endpoint, Listener
from tierd.config.location_types import Address, BucketUrl, FilePath, FilePaths, HostPort, Secret
from tierd.config.problems import Refusal, Section, Setting
from tierd.config.source_cluster import Mirror, Patterns, Watch
from tierd.config.state_files import CONTROL_SOCKET
from tierd.config.topic_precedence import TopicDefaults
from tierd.config.topic_settings import DAY_MS, GIB, HOUR_MS, KIB, MAX_PARTITIONS, MIB
from tierd.config.units import normalize
from tierd.config.value_types import (
    BYTES,
    BYTES_PER_SECOND,
    MILLIS,
    MINUTES,
    OFF_WORDS,
    PER_SECOND,
    PERCENT,
    Boolean,
    Choice,
    Number,
)


# --- Settings of the group coordinator and the transaction coordinator.
class GroupSettings(Section):
    initial_delay_ms: Annotated[
        int,
        Setting(
            "group.initial.rebalance.delay.ms",
            Number(0, HOUR_MS, MILLIS),
            "How long an empty group waits for more members before its first rebalance. Use 3s if many consumers "
            "start together.",
        ),
    ] = 0
    max_size: Annotated[int, Setting("group.max.size", Number(1, 2**31 - 1), "Maximum members per group.")] = 2**31 - 1
    offset_metadata: Annotated[
        int, Setting("offset.metadata.max.bytes", Number(0, 32_767), "Maximum size of a committed offset's metadata.")
    ] = 4096
    consumer_session_ms: Annotated[
        int,
        Setting(
            "group.consumer.session.timeout.ms",
            Number(1_000, HOUR_MS, MILLIS),
            "Consumer protocol (KIP-848): a member is removed after this long without a heartbeat.",
        ),
    ] = 45_000
    consumer_heartbeat_ms: Annotated[
        int,
        Setting(
            "group.consumer.heartbeat.interval.ms",
            Number(100, HOUR_MS, MILLIS),
            "Consumer protocol: heartbeat interval. Must be below the session timeout.",
        ),
    ] = 5_000
    consumer_max_size: Annotated[
        int, Setting("group.consumer.max.size", Number(1, 2**31 - 1), "Consumer protocol: maximum members per group.")
    ] = 2**31 - 1
    retention_minutes: Annotated[
        int,
        Setting(
            "offsets.retention.minutes",
            Number(1, 2**31 - 1, MINUTES),
            "How long committed offsets are kept after their group becomes empty, or after the commit for topics "
            "that it no longer reads.",
        ),
    ] = 7 * 24 * 60
    expiry_check_ms: Annotated[
        int,
        Setting(
            "offsets.retention.check.interval.ms",
            Number(1, DAY_MS, MILLIS),
            "Interval between checks for expired offsets.",
        ),
    ] = 600_000
    memory_bytes: Annotated[
        int,
        Setting(
            "tierd.groups.memory.bytes",
            Number(MIB, unit=BYTES),
            "Memory limit for all groups, members and offsets (about 2 KiB per small group). Beyond it, new ones "
            "fail with POLICY_VIOLATION.",
        ),
    ] = 256 * MIB


class TransactionSettings(Section):
    topic_partitions: Annotated[
        int,
        Setting(
            "transaction.state.log.num.partitions",
            Number(1, MAX_PARTITIONS),
            "Partitions of __transaction_state at creation.",
        ),
    ] = 50
    max_timeout_ms: Annotated[
        int,
        Setting(
            "transaction.max.timeout.ms",
            Number(1, 2**31 - 1, MILLIS),
            "Maximum transaction.timeout.ms that a producer may request.",
        ),
    ] = HOUR_MS // 4
    unused_ms: Annotated[
        int,
        Setting(
            "transactional.id.expiration.ms",
            Number(1, 2**31 - 1, MILLIS),
            "How long an unused transactional id is kept.",
        ),
    ] = 7 * DAY_MS
    memory_bytes: Annotated[
        int,
        Setting(
            "tierd.transactions.memory.bytes",
            Number(MIB, unit=BYTES),
            "Memory limit for all transactional ids (about 1 KiB each) and open transactions. Beyond it, new ones "
            "fail with POLICY_VIOLATION.",
        ),
    ] = 128 * MIB
    producer_expiry_ms: Annotated[
        int,
        Setting(
            "producer.id.expiration.ms",
            Number(1, 2**31 - 1, MILLIS),
            "How long a partition keeps the state of an idle producer without an open transaction.",
        ),
    ] = DAY_MS


# --- Settings for the daemon's scheduled bucket verification: its daily time window and its budget.
_CLOCK_TIME: Final = r"(\d\d?)(?::([0-5]\d)(?::00)?)? ?(am|pm)? ?(?:utc|gmt|z)? ?"
_WINDOW: Final = re.compile(f"{_CLOCK_TIME}(?:-|to) ?{_CLOCK_TIME}")
_MINUTE_MS: Final = 60_000


@dataclass(frozen=True, slots=True)
class DayWindow:
    """A daily window [begin, end) in minutes since midnight UTC. It may span midnight."""

    begin: int
    end: int

    def left_ms(self, now_ms: int) -> int:
        """Return how long the window stays open after the wall clock time *now_ms*, or 0 if it is closed."""
        since_ms = (now_ms - self.begin * _MINUTE_MS) % DAY_MS
        return max((self.end - self.begin) * _MINUTE_MS % DAY_MS - since_ms, 0)


def parse_window(text: str) -> DayWindow:
    """Parse a window in UTC, such as `02:00-05:00`, `22:00-24:00` or `2am-5am`. Raise ValueError."""
    match = _WINDOW.fullmatch(normalize(text).lower())
    if match is None:
        raise ValueError("expected HH:MM-HH:MM in UTC")
    if bool(match[3]) != bool(match[6]):
        raise ValueError("ambiguous: give am or pm for both times, or write HH:MM-HH:MM")
    begin, end = _minute_of_day(*match.group(1, 2, 3)), _minute_of_day(*match.group(4, 5, 6))
    if begin == end:
        raise ValueError("the start and end times must differ; for the whole day, write 00:00-23:59")
    return DayWindow(begin, end)


def _minute_of_day(hours: str, minutes: str | None, half: str | None) -> int:
    hour, minute = int(hours), int(minutes or 0)
    if (hour, minute) > (24, 0) or (half and not 1 <= hour <= 12):
        raise ValueError("expected HH:MM-HH:MM with hours from 0 to 24")
    return (hour % 12 + 12 * (half == "pm") if half else hour % 24) * 60 + minute


@dataclass(frozen=True, slots=True)
class Window:
    """The type of a daily window. The value is its text as `HH:MM-HH:MM`; `none` means never."""

    allowed = "HH:MM-HH:MM in UTC, or none"

    def read(self, raw: object) -> str | None:
        if raw is not None and normalize(str(raw)).lower() in OFF_WORDS:
            return None
        window = parse_window(str(raw))
        return "-".join(f"{minutes // 60:02}:{minutes % 60:02}" for minutes in (window.begin, window.end))

    def show(self, value: str | None) -> str:
        return "none" if value is None else value


class VerifySchedule(Section):
    """Settings for running the checks of `tierd verify` on a schedule."""

    window: Annotated[
        str | None,
        Setting(
            "remote.verify.window",
            Window(),
            "Daily window in which the daemon verifies the bucket. An unfinished run resumes the next day. Not set: "
            "never.",
        ),
    ] = None
    every_ms: Annotated[
        int,
        Setting("remote.verify.interval.ms", Number(0, unit=MILLIS), "Time from a completed verification to the next."),
    ] = 7 * DAY_MS
    deep: Annotated[
        bool, Setting("remote.verify.deep", Boolean(), "Download and check every byte, like `tierd verify --deep`.")
    ] = False
    sample_percent: Annotated[
        int,
        Setting(
            "remote.verify.sample.percent",
            Number(1, 100, PERCENT),
            "Percentage of segments to verify. Each run picks a new sample.",
        ),
    ] = 100
    requests: Annotated[
        int | None, Setting("remote.verify.budget.requests", Number(1, none=-1), "Maximum requests per window.")
    ] = None
    bytes: Annotated[
        int | None,
        Setting("remote.verify.budget.bytes", Number(1, unit=BYTES, none=-1), "Maximum bytes downloaded per window."),
    ] = None


# --- The remaining groups of settings, and `Settings`, which combines them all.
OWN, ARCHIVE, WATCH, MIRROR = "own", "archive", "watch", "mirror"
MODE_NAMES = (OWN, ARCHIVE, WATCH, MIRROR)


class HttpSettings(Section):
    address: Annotated[
        HostPort | None,
        Setting("http.address", Address(http=True), "Address of the status page, /health and /metrics. Not set: off."),
    ] = None
    allow_anonymous: Annotated[
        bool,
        Setting("http.allow.anonymous", Boolean(), "Allow a non-loopback http.address. HTTP has no authentication."),
    ] = False

    @property
    def is_refused(self) -> bool:
        """Whether other machines could read the metrics and the status page without that being allowed."""
        return self.address is not None and not self.address.is_loopback and not self.allow_anonymous


class RemoteSettings(Section):
    """The bucket, and how it is written and read."""

    url: Annotated[
        str | None,
        Setting(
            "remote.url",
            BucketUrl(),
            "Bucket URL (--remote). End the prefix with /. It is bound to the data from the first start.",
        ),
    ] = None
    copy_threads: Annotated[
        int,
        Setting(
            "remote.copy.threads",
            Number(1, 64),
            "Maximum concurrent segment uploads. If it is not set, concurrency is adaptive.",
        ),
    ] = 2
    part_bytes: Annotated[
        int,
        Setting(
            "remote.part.bytes",
            Number(5 * MIB, GIB, BYTES),
            "Maximum part size of multipart uploads. A segment up to a quarter larger is sent in one request.",
        ),
    ] = 16 * MIB
    compression: Annotated[
        str,
        Setting(
            "remote.compression",
            Choice(("none", "zstd")),
            "Compression of uploaded segments. Skipped if a sample shrinks little.",
        ),
    ] = "zstd"
    chunk_bytes: Annotated[
        int,
        Setting(
            "remote.chunk.bytes",
            Number(64 * KIB, 64 * MIB, BYTES),
            "Chunk size for compression and encryption. Reads download whole chunks.",
        ),
    ] = MIB
    scan_timestamps: Annotated[
        bool,
        Setting(
            "remote.timestamp.scan.enable",
            Boolean(),
            "Record the smallest timestamp of each uploaded segment and of the write-ahead log, so that reads with "
            "`--until` skip later records. It costs CPU, mostly for compressed batches.",
        ),
    ] = True
    read_threads: Annotated[
        int,
        Setting(
            "remote.read.threads",
            Number(1, 256),
            "Maximum concurrent read requests. If it is not set, concurrency is adaptive.",
        ),
    ] = 16
    range_bytes: Annotated[
        int,
        Setting(
            "remote.range.bytes",
            Number(256 * KIB, 256 * MIB, BYTES),
            "Maximum size of a range request, reached by fast sequential consumers.",
        ),
    ] = 16 * MIB
    first_range_bytes: Annotated[
        int,
        Setting(
            "remote.first.range.bytes",
            Number(64 * KIB, 256 * MIB, BYTES),
            "Size of the first range request at an offset. Smaller values return the first record sooner.",
        ),
    ] = 256 * KIB
    read_ahead: Annotated[
        int, Setting("remote.read.ahead", Number(0, 256), "Maximum ranges prefetched for a sequential consumer.")
    ] = 8
    cache_bytes: Annotated[
        int,
        Setting("remote.cache.bytes", Number(64 * MIB, unit=BYTES), "Size of the read cache in the state directory."),
    ] = 4 * GIB
    memory_bytes: Annotated[
        int, Setting("remote.memory.bytes", Number(16 * MIB, unit=BYTES), "Memory for the buffers of all transfers.")
    ] = 128 * MIB
    upload_per_second: Annotated[
        int | None,
        Setting(
            "remote.upload.bytes.per.second",
            Number(0, unit=BYTES_PER_SECOND, none=0),
            "Upload rate limit per process, shared equally by concurrent uploads.",
        ),
    ] = None
    download_per_second: Annotated[
        int | None,
        Setting(
            "remote.download.bytes.per.second",
            Number(0, unit=BYTES_PER_SECOND, none=0),
            "Download rate limit per process.",
        ),
    ] = None
    requests_per_second: Annotated[
        int | None,
        Setting(
            "remote.requests.per.second",
            Number(0, unit=PER_SECOND, none=0),
            "Request rate limit per process. Client reads have the highest priority, sweeps the lowest.",
        ),
    ] = None
    request_timeout_ms: Annotated[
        int, Setting("remote.request.timeout.ms", Number(100, HOUR_MS, MILLIS), "Timeout of requests to the bucket.")
    ] = 30_000
    retry_max_ms: Annotated[
        int,
        Setting(
            "remote.retry.max.ms", Number(100, DAY_MS, MILLIS), "Maximum backoff between attempts of a failed upload."
        ),
    ] = 60_000
    head_interval_ms: Annotated[
        int,
        Setting(
            "remote.head.interval.ms",
            Number(100, HOUR_MS, MILLIS),
            "Maximum delay before a partition's head (its metadata object in the bucket) is updated.",
        ),
    ] = 10_000
    groups_interval_ms: Annotated[
        int,
        Setting(
            "remote.groups.interval.ms",
            Number(100, DAY_MS, MILLIS),
            "Interval at which committed offsets, and in watch and mirror mode Kafka's topic settings, are saved in "
            "the bucket.",
        ),
    ] = 60_000
    wal_interval_ms: Annotated[
        int | None,
        Setting(
            "remote.wal.interval.ms",
            Number(100, HOUR_MS, MILLIS, none=0),
            "Interval at which the new records of all partitions are uploaded to the write-ahead log in the bucket. "
            "0: no write-ahead log.",
        ),
    ] = 5_000
    wal_acks_interval_ms: Annotated[
        int,
        Setting(
            "remote.wal.acks.interval.ms",
            Number(10, 5_000, MILLIS),
            "Shortest time between the uploads that topics with tierd.acks.durability=bucket wait for.",
        ),
    ] = 250
    tags_segments: Annotated[
        bool,
        Setting(
            "remote.segment.tag.enable",
            Boolean(),
            "Tag new `.log` objects on S3 and Azure with `tierd=segment-data`, for lifecycle rules. Needs the "
            "permission to write tags.",
        ),
    ] = False
    sweep_interval_ms: Annotated[
        int,
        Setting(
            "remote.sweep.interval.ms",
            Number(0, unit=MILLIS),
            "Interval between sweeps for orphaned objects, checked hourly. 0: only by `tierd sweep`.",
        ),
    ] = DAY_MS
    sweep_versions: Annotated[
        bool,
        Setting(
            "remote.sweep.versions",
            Boolean(),
            "In a versioned bucket, sweeps delete the old versions of all of tierd's objects, like `tierd sweep "
            "--purge-versions`, and not only those of the write-ahead log.",
        ),
    ] = False
    index_topics: Annotated[
        tuple[str, ...], Setting("remote.index.topics", Patterns(), "Topics whose key index the daemon extends.")
    ] = ()
    index_interval_ms: Annotated[
        int,
        Setting("remote.index.interval.ms", Number(1000, unit=MILLIS), "Interval at which key indexes are extended."),
    ] = HOUR_MS
    verify: VerifySchedule = VerifySchedule()
    encryption: Encryption = Encryption()
    refresh_interval_ms: Annotated[
        int,
        Setting(
            "remote.refresh.interval.ms",
            Number(100, DAY_MS, MILLIS),
            "Interval between polls of the bucket for new data, in archive and watch mode. A poll lists the heads, and "
            "the ends of the partitions that have changed.",
        ),
    ] = 60_000
    s3: S3 = S3()
    azure: Azure = Azure()

    @property
    def round_ms(self) -> int:
        """In watch mode, the time in which one node writes a head and another one reads it."""
        return self.head_interval_ms + self.refresh_interval_ms

    @property
    def copy_limit(self) -> int | None:
        """`remote.copy.threads` if it is set explicitly, otherwise None."""
        return self.copy_threads if "copy_threads" in self.model_fields_set else None

    @property
    def read_limit(self) -> int | None:
        """`remote.read.threads` if it is set explicitly, otherwise None."""
        return self.read_threads if "read_threads" in self.model_fields_set else None


class CleanerSettings(Section):
    """Log compaction, which runs in the worker process."""

    enabled: Annotated[
        bool, Setting("log.cleaner.enable", Boolean(), "Compact topics with cleanup.policy=compact.")
    ] = True
    backoff_ms: Annotated[
        int,
        Setting(
            "log.cleaner.backoff.ms", Number(10, HOUR_MS, MILLIS), "Delay between checks when no log needs compaction."
        ),
    ] = 15_000
    memory_bytes: Annotated[
        int,
        Setting(
            "log.cleaner.dedupe.buffer.size",
            Number(MIB, unit=BYTES),
            "Memory for the keys of one compaction pass (48 bytes per key). Keys that do not fit wait for "
            "the next pass.",
        ),
    ] = 128 * MIB


class Settings(Section):
    """All settings of a daemon. Paths and `file:` URLs are absolute. A limit of None means unlimited."""

    data_dirs: Annotated[
        tuple[Path, ...],
        Setting("data", FilePaths(), "Data directories (--data). They contain only Kafka-format logs."),
    ]
    state_dir: Annotated[
        Path,
        Setting(
            "state",
            FilePath(),
            "State directory (--state) for databases, read cache, control socket and quarantined files. Not set: "
            "<data>.tierd.",
        ),
    ]
    mode: Annotated[
        str,
        Setting(
            "mode",
            Choice(MODE_NAMES),
            "own: store logs locally and upload them. archive: serve a bucket read-only (tierd archive). watch: "
            "upload the partitions that the local Kafka broker leads, and serve them read-only. mirror: fetch a Kafka "
            "cluster's topics over the network, upload them, and serve them read-only.",
        ),
    ] = OWN
    node_id: Annotated[
        int,
        Setting("node.id", Number(0, 2**31 - 1), "Node id reported to clients. In watch mode, the Kafka broker's id."),
    ] = 1
    auto_create_topics: Annotated[
        bool, Setting("auto.create.topics.enable", Boolean(), "Create a topic when a client first requests it.")
    ] = True
    num_partitions: Annotated[
        int, Setting("num.partitions", Number(1, MAX_PARTITIONS), "Default partition count of new topics.")
    ] = 1
    accept_any_replication_factor: Annotated[
        bool,
        Setting(
            "tierd.accept.any.replication.factor",
            Boolean(),
            "Accept any replication factor or replica assignment for new partitions, to test applications with their "
            "production settings. tierd still keeps one replica. Always on after a promotion, or a recovery "
            "from the archive of a Kafka cluster.",
        ),
    ] = False
    offsets_topic_partitions: Annotated[
        int,
        Setting(
            "offsets.topic.num.partitions", Number(1, MAX_PARTITIONS), "Partitions of __consumer_offsets at creation."
        ),
    ] = 50
    disk_reserve_bytes: Annotated[
        int,
        Setting(
            "tierd.disk.reserve.bytes",
            Number(0, unit=BYTES),
            "Free disk space below which produce requests are rejected and a mirror stops fetching, so that uploads "
            "and eviction can continue.",
        ),
    ] = 256 * MIB
    disk_evict_bytes: Annotated[
        int | None,
        Setting(
            "tierd.disk.evict.bytes",
            Number(0, unit=BYTES, none=0),
            "Free disk space below which uploaded segments are evicted regardless of local retention, and the largest "
            "active ones are rolled and uploaded. Not set: a quarter of the smallest data disk, at most 2GiB, above "
            "tierd.disk.reserve.bytes and the other thresholds that are set.",
        ),
    ] = None
    disk_drop_bytes: Annotated[
        int | None,
        Setting(
            "tierd.disk.drop.bytes",
            Number(0, unit=BYTES, none=0),
            "LOSES RECORDS. Free disk space below which the oldest closed segments are deleted without being "
            "uploaded, and recorded as a gap (in watch mode: pinned segments that Kafka has deleted). Must be above "
            "tierd.disk.reserve.bytes and at most tierd.disk.evict.bytes.",
        ),
    ] = None
    disk_slow_bytes: Annotated[
        int | None,
        Setting(
            "tierd.disk.slow.bytes",
            Number(0, unit=BYTES, none=0),
            "Free disk space below which producers or a mirror are throttled, by up to one second per request at "
            "tierd.disk.reserve.bytes. Not set: halfway between that and tierd.disk.evict.bytes, at most 1GiB above "
            "the reserve, and only while uploads do not keep up; off with tierd.disk.drop.bytes.",
        ),
    ] = None
    retention_check_ms: Annotated[
        int,
        Setting("log.retention.check.interval.ms", Number(100, DAY_MS, MILLIS), "Interval between retention checks."),
    ] = 30_000
    fetch_session_slots: Annotated[
        int,
        Setting(
            "max.incremental.fetch.session.cache.slots",
            Number(0, 100_000),
            "Maximum incremental fetch sessions. 0 disables them.",
        ),
    ] = 1000
    log_dirs_with_remote: Annotated[
        bool,
        Setting(
            "tierd.log.dirs.with.remote",
            Boolean(),
            "Add remote sizes to the local sizes shown by kafka-log-dirs. Data in both places counts twice.",
        ),
    ] = False
    log_level: Annotated[
        str, Setting("log.level", Choice(("debug", "info", "warning", "error")), "Minimum level of log messages.")
    ] = "info"
    log_format: Annotated[
        str, Setting("log.format", Choice(("text", "json")), "Format of the log on stderr. json: one object per line.")
    ] = "text"
    listener: Listener = Listener()
    listeners: Mapping[str, Endpoint] = {}
    """The additional listeners in `[listeners.NAME]`."""
    http: HttpSettings = HttpSettings()
    remote: RemoteSettings = RemoteSettings()
    cleaner: CleanerSettings = CleanerSettings()
    groups: GroupSettings = GroupSettings()
    transactions: TransactionSettings = TransactionSettings()
    access: AccessSettings = AccessSettings()
    watch: Watch = Watch()
    mirror: Mirror = Mirror()
    prices: Prices = Prices()
    environment_defaults: Mapping[str, str] = {}
    """The topic settings from TIERD_* variables, as Kafka-format strings."""
    defaults: Mapping[str, str] = {}
    """The topic settings in `[defaults]`, as Kafka-format strings."""
    set_overrides: Mapping[str, str] = {}
    """The topic settings given with --set, as Kafka-format strings."""
    topics: Mapping[str, Mapping[str, str]] = {}
    """The settings in each `[topics."NAME"]`, by topic name or pattern, as Kafka-format strings."""
    refusals: tuple[Refusal, ...] = ()
    """The settings that were given, but are unsafe or removed. The other fields have their safe replacements."""
    is_disk_slow_default: bool = False
    """Whether `disk_slow_bytes` was derived. It then applies only while uploads do not keep up."""
    as_of_ms: int | None = None
    """The time of `--as-of`. It is not a setting, so no file or variable can make a command read the past."""

    @property
    def endpoints(self) -> dict[str, Endpoint]:
        """All configured listeners by name, starting with the default one. There may be none."""
        default = {self.listener.named: self.listener} if self.has_default_listener else {}
        return {**default, **self.listeners}

    @property
    def has_default_listener(self) -> bool:
        """Whether `[listener]` is a listener, and not only holds what the others share.

        Without an address, it is one only in the modes that exist to serve clients.
        """
        if "address" in self.listener.model_fields_set:
            return True
        return self.mode in (OWN, ARCHIVE) and (not self.listeners or self.listener.is_customized)

    def find_listener_table(self, name: str) -> str:
        """Return the table with the settings of one of the `endpoints`."""
        return f"listeners.{name}" if name in self.listeners else "listener"

    @property
    def topic_defaults(self) -> TopicDefaults:
        return TopicDefaults(
            tiering=self.remote.url is not None,
            environment_defaults=self.environment_defaults,
            defaults=self.defaults,
            set_overrides=self.set_overrides,
            topics=self.topics,
            mirrored=self.mode == MIRROR,
            watched=self.mode == WATCH,
            has_own_wal=self.mode == OWN and None not in (self.remote.url, self.remote.wal_interval_ms),
            has_conditional_writes=not self.remote.s3.allow_unconditional_writes,
        )

    @property
    def is_archive(self) -> bool:
        return self.mode == ARCHIVE

    @property
    def is_watch(self) -> bool:
        return self.mode == WATCH

    @property
    def control_socket(self) -> Path:
        return self.state_dir / CONTROL_SOCKET


@dataclass(frozen=True, slots=True)
class SettingField:
    """A setting's definition, and the chain of attribute names that leads to its field from `Settings`."""

    setting: Setting
    attributes: tuple[str, ...]
    default: object
    required: bool


def daemon_settings(model: type[Section] = Settings, above: tuple[str, ...] = ()) -> Iterator[SettingField]:
    """Yield every setting that has a path in tierd.toml, in declaration order."""
    for name, info in model.model_fields.items():
        setting = next((mark for mark in info.metadata if isinstance(mark, Setting)), None)
        if setting is not None:
            yield SettingField(setting, (*above, name), info.default, info.is_required())
        elif (section := _section_type(info)) is not None:
            yield from daemon_settings(section, (*above, name))


def _section_type(info: FieldInfo) -> type[Section] | None:
    kind = info.annotation
    return kind if isinstance(kind, type) and issubclass(kind, Section) else None


NOT_SET = "not set"


def get_value(where: SettingField, section: Section) -> object:
    """Return the setting's value. *section* is the object at which the attribute chain of *where* starts."""
    value: object = section
    for attribute in where.attributes:
        value = getattr(value, attribute)
    return value


def format_value(where: SettingField, value: object) -> str:
    """Format *value* for display, hiding secrets."""
    if value is None:
        return NOT_SET
    return "(secret)" if isinstance(where.setting.kind, Secret) else where.setting.kind.show(value)
