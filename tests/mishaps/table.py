"""Every kind of file in the data directories, the state directory and the bucket, and the mishaps of each.

A case is a mishap of one target while the daemon is running or stopped. Its id is `ROW.TARGET/MISHAP/WHEN`.
To add a kind of file, make an installation contain one, and add a row. An installation may have no other files.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cache

from mishaps import remedies
from mishaps.damage import Alter, AlterPages, Edit, Remove, RollBack, TearAndRemoveIndex, Truncate, Unmount

MODES = OWN, MIRROR = "own", "mirror"
TIMES = RUNNING, STOPPED = "running", "stopped"

_IMMUTABLE = (Remove(), Truncate(), Alter())
"""The mishaps of a file that has no earlier version."""
_MUTABLE = (*_IMMUTABLE, RollBack())
_EMPTY = (Remove(), Alter())
_DATABASE = (Remove(), Truncate(), AlterPages(), RollBack())
_PUT_BACK = (RollBack(),)
"""For a file that tierd has deleted."""
_ROLLBACKS = (RollBack("stopped"), RollBack("running"), RollBack("recent"))
_DIRECTORY = (Remove(), Truncate("empty"), *_ROLLBACKS)


@dataclass(frozen=True)
class Target:
    """The last file that matches a glob pattern."""

    pattern: str
    damages: tuple = _MUTABLE
    modes: tuple = (OWN,)
    times: tuple = TIMES
    after: str | None = None
    """An earlier event of `Procedure`, which creates the file."""


@dataclass(frozen=True)
class Row:
    name: str
    pattern: str | None
    """Matches all files of this kind. None for a directory."""
    targets: dict = field(default_factory=dict)


def _single(name, pattern, damages=_MUTABLE, **options):
    return Row(name, pattern, {"": Target(pattern, damages, **options)})


_DATA = "host/data?"
_ORDERS = f"{_DATA}/orders-0"
_PAYMENTS = f"{_DATA}/payments-0"
_OFFSETS = f"{_DATA}/__consumer_offsets-0"
_STATE = "host/state"
_METADATA = "bucket/tierd"
_RAISE_LOG_START = Edit("raise-start", rb'"log_start":\d+', b'"log_start":6')

_DATA_ROWS = (
    Row(
        "segment",
        f"{_DATA}/*/*.log",
        {
            "uploaded": Target(f"{_ORDERS}/*024.log", _IMMUTABLE, MODES),
            "waiting": Target(f"{_ORDERS}/*036.log", (*_IMMUTABLE, Truncate("tear", 0.8)), MODES),
            "active": Target(f"{_ORDERS}/*042.log", (*_MUTABLE, Alter("alter-offset", 6)), MODES),
            "transactions": Target(f"{_PAYMENTS}/*050.log", _IMMUTABLE),
            "abort-marker": Target(f"{_PAYMENTS}/*059.log", (*_IMMUTABLE, Truncate("tear", 0.1), TearAndRemoveIndex())),
            "compacted": Target(f"{_DATA}/profiles-0/*036.log", _IMMUTABLE),
            "untiered": Target(f"{_DATA}/untiered-0/*006.log", _IMMUTABLE),
            "first-untiered": Target(f"{_DATA}/untiered-0/*000.log", (Remove(),)),
            "groups": Target(f"{_OFFSETS}/*.log"),
            "coordinator": Target(f"{_DATA}/__transaction_state-0/*.log"),
            "erased": Target(f"{_DATA}/erased-0/*012.log", _PUT_BACK, MODES),
            "trimmed": Target(f"{_DATA}/trimmed-0/*006.log", _PUT_BACK),
        },
    ),
    Row("offset-index", f"{_DATA}/*/*.index", {"waiting": Target(f"{_ORDERS}/*036.index", _IMMUTABLE)}),
    Row(
        "time-index",
        f"{_DATA}/*/*.timeindex",
        {"waiting": Target(f"{_ORDERS}/*036.timeindex", (*_IMMUTABLE, Alter("alter-time", 2)))},
    ),
    Row(
        "transaction-index",
        f"{_DATA}/*/*.txnindex",
        {"waiting": Target(f"{_PAYMENTS}/*050.txnindex", (*_IMMUTABLE, Truncate("empty", 0), Alter("alter-id", 9)))},
    ),
    Row("producer-snapshot", f"{_DATA}/*/*.snapshot", {"newest": Target(f"{_PAYMENTS}/*.snapshot", _IMMUTABLE)}),
    Row("deleted-segment", f"{_DATA}/*/*.deleted", {"": Target(f"{_DATA}/profiles-0/*.log.deleted", _PUT_BACK)}),
    Row("erased-keys", f"{_DATA}/*/tierd-erased-keys"),  # only after `erase --key`; see e2e/test_erase_keys.py
    Row("segment-inventory", f"{_DATA}/*/tierd-segments", {"": Target(f"{_ORDERS}/tierd-segments")}),
    _single("gap-copy", f"{_DATA}/*/tierd-gaps-*.json", _IMMUTABLE, after="lose_batches"),
    Row("leader-epochs", f"{_DATA}/*/leader-epoch-checkpoint", {"": Target(f"{_ORDERS}/leader-epoch-checkpoint")}),
    Row(
        "partition-metadata",
        f"{_DATA}/*/partition.metadata",
        {"": Target(f"{_ORDERS}/partition.metadata", (*_IMMUTABLE, Edit("alter-id", rb"id: ...", b"id: AAA")))},
    ),
    Row("meta-properties", f"{_DATA}/meta.properties", {"": Target("host/data1/meta.properties", _IMMUTABLE)}),
    Row("data-lock", f"{_DATA}/.lock", {"": Target("host/data1/.lock", _EMPTY)}),
    Row(
        "clean-shutdown",
        f"{_DATA}/.kafka_cleanshutdown",
        {
            "": Target("host/data1/.kafka_cleanshutdown", _IMMUTABLE, times=(STOPPED,)),
            "stale": Target("host/data1/.kafka_cleanshutdown", _PUT_BACK, times=(RUNNING,)),
        },
    ),
    Row(
        "recovery-points",
        f"{_DATA}/recovery-point-offset-checkpoint",
        {"": Target("host/data1/recovery-point-offset-checkpoint")},
    ),
    Row(
        "high-watermarks",
        f"{_DATA}/replication-offset-checkpoint",
        {"": Target("host/data1/replication-offset-checkpoint")},
    ),
    Row(
        "log-starts",
        f"{_DATA}/log-start-offset-checkpoint",
        {
            "": Target(
                "host/data1/log-start-offset-checkpoint",
                (*_MUTABLE, Edit("raise-start", rb"orders (\d) 0", rb"orders \1 6")),
            )
        },
    ),
    Row(
        "fetched-outcomes",
        f"{_DATA}/*/tierd-fetched-outcomes",
        {"": Target(f"{_PAYMENTS}/tierd-fetched-outcomes", modes=(MIRROR,))},
    ),
    Row(
        "mirror-marker",
        "host/*/tierd-mirror",
        {name: Target(f"host/{name}/tierd-mirror", _EMPTY, (MIRROR,)) for name in ("data1", "state")},
    ),
    Row(
        "commit-journal",
        f"{_DATA}/tierd-journal-?",
        {"": Target("host/data1/tierd-journal-a", _IMMUTABLE, times=(RUNNING,))},  # a clean stop removes it
    ),
    Row("clock-copy", f"{_DATA}/tierd-clock.json"),  # only a slow clock creates one
    Row("lost-directories", f"{_DATA}/tierd-lost-directories.json"),  # only until a recovery has reached the bucket
    _single("cleaner-offsets", f"{_DATA}/cleaner-offset-checkpoint", _IMMUTABLE),
)

_STATE_ROWS = (
    _single("registry", f"{_STATE}/registry.sqlite", _DATABASE, modes=MODES),
    _single("catalog", f"{_STATE}/catalog.sqlite", _DATABASE, modes=MODES),
    _single("usage", f"{_STATE}/usage.sqlite", _DATABASE),
    Row(
        "write-ahead-log",
        f"{_STATE}/*.sqlite-wal",
        {name: Target(f"{_STATE}/{name}.sqlite-wal") for name in ("registry", "catalog")},
    ),
    Row(
        "write-ahead-index",
        f"{_STATE}/*.sqlite-shm",
        {name: Target(f"{_STATE}/{name}.sqlite-shm") for name in ("registry", "catalog")},
    ),
    Row("cache", f"{_STATE}/cache/**", {"": Target(f"{_STATE}/cache/**/*.*", _IMMUTABLE, times=(RUNNING,))}),
    Row("index-inventory", f"{_STATE}/txnindexes/*/*.json", {"": Target(f"{_STATE}/txnindexes/payments-0/*.json")}),
    _single("gap-record", f"{_STATE}/set-aside/*/gaps-*.json", _IMMUTABLE, after="lose_batches"),
    Row(
        "quarantine",
        f"{_STATE}/set-aside/**",
        {"": Target(f"{_STATE}/set-aside/orders-0/0*", _IMMUTABLE, after="lose_batches")},
    ),
    Row("key-erasures", f"{_STATE}/key-erasures.json"),  # only after `erase --key`; see e2e/test_erase_keys.py
    _single("erasures", f"{_STATE}/erasures.json", _IMMUTABLE, times=(STOPPED,), after="interrupt_erasure"),
    _single("clock-record", f"{_STATE}/clock.json"),
    _single("broken-database", f"{_STATE}/*.sqlite.broken-*", (Remove(),), after="break_catalog"),
    _single("pause", f"{_STATE}/paused.json", _IMMUTABLE),
    _single("verification", f"{_STATE}/verify.json", _IMMUTABLE),
    _single("scheduled-verification", f"{_STATE}/verify-by-clock.json", _IMMUTABLE, after="verify_on_schedule"),
    _single("verification-time", f"{_STATE}/verified-*", _IMMUTABLE),
    _single("ballast", f"{_STATE}/ballast", _EMPTY),
    _single("tierer-lock", f"{_STATE}/tierer.lock", _EMPTY),
    _single("control-socket", f"{_STATE}/control.sock", (Remove(),), times=(RUNNING,)),
    Row("runtime-file", "run/*/*"),  # each start lacks it, as in a new container
)


def _segment_object(name, suffix, *more_damages):
    """The local copy of an object's segment is evicted, or is still there."""
    damages = (*_IMMUTABLE, *more_damages)
    targets = {
        "evicted": Target(f"bucket/orders-*/0/*006-*{suffix}", damages, MODES),
        "local": Target(f"bucket/orders-*/0/*024-*{suffix}", damages),
        "erased": Target(f"bucket/erased-*/0/*006-*{suffix}", _PUT_BACK),
    }
    return Row(name, f"bucket/*/*/*{suffix}", targets)


_BUCKET_ROWS = (
    _segment_object("segment-object", ".log"),
    _segment_object("indexes-object", ".indexes"),
    _segment_object(
        "manifest",
        ".rsm-manifest",
        Edit("alter-key", rb'("dataKey":"key1:.{20})....', rb"\1AAAA"),
        Edit("alter-time", rb'"maxTimestampMs":16', b'"maxTimestampMs":15'),
    ),
    _single("archive-id", f"{_METADATA}/archive.json", _IMMUTABLE),
    _single("claim", f"{_METADATA}/owner/*.json", _IMMUTABLE),
    Row(
        "topic-file",
        f"{_METADATA}/topics/*.json",
        {
            "raised": Target(f"{_METADATA}/topics/raised-*.json"),
            "untiered": Target(f"{_METADATA}/topics/untiered-*.json", _PUT_BACK),
            "orders": Target(f"{_METADATA}/topics/orders-*.json", (Edit("lower-limit", b"86400000", b"1000"),)),
            "tombstone": Target(f"{_METADATA}/topics/dropped-*.json"),
        },
    ),
    Row(
        "head",
        f"{_METADATA}/partitions/*/*.json",
        {
            "orders": Target(f"{_METADATA}/partitions/orders-*/0.json", (*_MUTABLE, _RAISE_LOG_START), MODES),
            "trimmed": Target(f"{_METADATA}/partitions/trimmed-*/0.json"),
            "erased": Target(f"{_METADATA}/partitions/erased-*/0.json", modes=MODES),
        },
    ),
    Row(
        "head-page",
        f"{_METADATA}/partitions/*/*/*.zst",
        {"": Target(f"{_METADATA}/partitions/orders-*/0/*.zst", _IMMUTABLE)},
    ),
    _single("key-index", f"{_METADATA}/index/*/*/*.keys", _IMMUTABLE),
    _single("coverage-report", f"{_METADATA}/coverage.json"),
    _single("wal-object", f"{_METADATA}/wal/*.wal", _IMMUTABLE, modes=MODES, after="resume_uploads"),
    _single("wal-record", f"{_METADATA}/wal.json", _IMMUTABLE, modes=MODES, after="resume_uploads"),
    Row("cut-record", f"{_METADATA}/cut.json"),  # only after a promotion; see simulation/promotion_cases.py
    Row("key-erasure", f"{_METADATA}/erasures/*.json"),  # only after `erase --key`; see e2e/test_erase_keys.py
    Row("purge-record", f"{_METADATA}/purge.json"),  # only in a versioned bucket; see test_purge_invariant.py
    _single("group-file", f"{_METADATA}/groups/*.zst", _IMMUTABLE),
    _single("access-file", f"{_METADATA}/access/*.zst", _IMMUTABLE),
    _single("source-groups", f"{_METADATA}/kafka/groups/*.zst", _IMMUTABLE, modes=(MIRROR,)),
    _single("source-topics", f"{_METADATA}/kafka/topics/*.zst", _IMMUTABLE, modes=(MIRROR,)),
    _single("source-access", f"{_METADATA}/kafka/access/*.zst", _IMMUTABLE, modes=(MIRROR,)),
    Row("source-commits", f"{_METADATA}/kafka/commits/*/*.zst"),  # this source has no groups; see test_exact_offsets.py
    Row("notice", f"{_METADATA}/notices/*/*.json"),  # only a mishap creates one
    _single("node-report", f"{_METADATA}/nodes/*.json", modes=(MIRROR,)),
    Row(
        "object-metadata",
        "bucket/.tierd-meta/objects/**",
        {
            "segment": Target("bucket/.tierd-meta/objects/orders-*/0/*024-*.log.json", _IMMUTABLE),
            "head": Target("bucket/.tierd-meta/objects/tierd/partitions/orders-*/0.json.json"),
        },
    ),
    _single("bucket-lock", "bucket/.tierd-meta/locks/*", _EMPTY),
)

_DIRECTORY_ROWS = (
    Row(
        "partition",
        None,
        {
            "orders": Target(_ORDERS, _DIRECTORY, MODES),
            "payments": Target(_PAYMENTS, (Remove(), RollBack("running")), MODES),
            "untiered": Target(f"{_DATA}/untiered-0", (Remove(), RollBack("running"))),
            "groups": Target(_OFFSETS, _DIRECTORY),
            "coordinator": Target(f"{_DATA}/__transaction_state-0", (Remove(), RollBack("running"))),
            "trimmed": Target(f"{_DATA}/trimmed-0", (Remove(), RollBack("running"))),
            "erased": Target(f"{_DATA}/erased-0", (Remove(), RollBack("running")), MODES),
            "dropped": Target(f"{_DATA}/dropped-0", (RollBack("running"),)),
        },
    ),
    Row(
        "data-directory",
        None,
        {
            "first": Target("host/data1", (*_DIRECTORY, Unmount()), MODES),
            "second": Target("host/data2", (*_DIRECTORY, Unmount()), MODES),
        },
    ),
    Row("state-directory", None, {"": Target(_STATE, (*_DIRECTORY, Unmount()), MODES)}),
    Row("host", None, {"": Target("host", _ROLLBACKS, MODES)}),
    Row(
        "bucket",
        None,
        {
            "partition": Target("bucket/orders-*/0", (Remove(), RollBack("running"))),
            "metadata": Target(_METADATA, (Remove(), RollBack("stopped"), RollBack("running"))),
            "all": Target("bucket", (Unmount(), RollBack("stopped"), RollBack("running")), MODES),
        },
    ),
)

ROWS = (*_DATA_ROWS, *_STATE_ROWS, *_BUCKET_ROWS, *_DIRECTORY_ROWS)


@dataclass(frozen=True)
class NoTrace:
    """Cases after which none of the three places knows of certain records. The judge requires all the others.

    Only records from before the mishap count, and for a rollback only those from after its snapshot.
    """

    cases: tuple
    reason: str
    covers: Callable


NO_TRACE = (
    NoTrace(
        ("host/roll-back-*",),
        "Only the host knew of the records that were written after the snapshot and after its last startup, and were "
        "not uploaded.",
        lambda record: not record.is_known_to_bucket,
    ),
    NoTrace(
        ("log-starts/raise-start/running",),
        "A raised log start offset in the checkpoint is exactly what DeleteRecords leaves.",
        lambda record: record.place == ("orders", 0) and record.offset < 6,
    ),
    NoTrace(
        ("segment.untiered/alter/*",),
        "tierd reads a batch again only to upload or compact it. The consumer finds the wrong CRC.",
        lambda record: record.place == ("untiered", 0) and 8 <= record.offset < 10,
    ),
)

REMEDIES = {
    "registry/*": remedies.remove_registry,
    "write-ahead-*.registry/*": remedies.remove_registry,
    "catalog/*": remedies.start_again,
    "write-ahead-*.catalog/*": remedies.start_again,
    "state-directory/roll-back-*/running": remedies.start_again,
    "bucket.metadata/remove/*": remedies.restore_backup,
    "mirror-marker.data1/remove/*": remedies.restore_backup,
    "erasures/*": remedies.remove_file,
    "partition-metadata/alter*": remedies.remove_partition,
    "meta-properties/alter/*": remedies.declare_lost,
}
"""The cases in which tierd may refuse to start, by pattern. The judge still applies after the remedy."""

_LOST_DISK_CASES = ("data-directory.*/remove/*", "data-directory.*/empty/*")
"""The directory is offline at first. The operator then gives it up."""
_KILLING_CASES = ("host/*", "write-ahead-index.*/truncate/*", "write-ahead-*/stopped")
"""A host is reset when it is rolled back. Truncating a mapped file raises SIGBUS. Only a crash leaves a WAL."""


@dataclass(frozen=True)
class Case:
    id: str
    target: Target
    damage: object
    """None in the control cases."""
    time: str

    @property
    def is_running(self):
        """Whether the daemon runs and takes writes until the mishap."""
        return self.time == RUNNING or self.id.startswith("write-ahead-")

    @property
    def kills_daemon(self):
        return self.matches(_KILLING_CASES)

    @property
    def no_trace(self):
        return next((row for row in NO_TRACE if self.matches(row.cases)), None)

    @property
    def remedy(self):
        return next((remedy for pattern, remedy in REMEDIES.items() if self.matches([pattern])), None)

    def flags_of_restart(self, installation, path):
        return remedies.declare_lost(installation, path) if self.matches(_LOST_DISK_CASES) else []

    def matches(self, patterns):
        return any(fnmatchcase(self.id, pattern) for pattern in patterns)


def list_cases(mode):
    cases = [Case(f"control/none/{time}", Target(""), None, time) for time in TIMES]
    for row in ROWS:
        for label, target in row.targets.items():
            name = f"{row.name}.{label}".removesuffix(".")
            for damage in target.damages if mode in target.modes else ():
                cases += [Case(f"{name}/{damage.name}/{time}", target, damage, time) for time in target.times]
    return cases


def matches(pattern, name):
    """Match a whole relative path. Only `**` matches slashes."""
    return _compile(pattern).fullmatch(str(name)) is not None


@cache
def _compile(pattern):
    return re.compile(re.escape(pattern).replace(r"\*\*", ".*").replace(r"\*", "[^/]*").replace(r"\?", "[^/]"))


def has_row(name):
    return any(row.pattern is not None and matches(row.pattern, name) for row in ROWS)
