"""The recovery point of a stopped daemon's archive. Only the bucket knows it, because other nodes may still run."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict

from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.inventory.recovery_reader import RecoveryReader
from tierd.archive.inventory.scan_depth import FOR_LISTING
from tierd.archive.inventory.scan_options import FOR_STATUS
from tierd.archive.inventory.temporary_inventory import open_inventory
from tierd.archive.inventory.wal_status import add_logged_ends, build_stopped_row, list_tail_problems, read_current_tail
from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.broker.partitions.registry import Registry
from tierd.config.model import Settings
from tierd.config.modes import Mode, describe_mode
from tierd.config.state_files import REGISTRY
from tierd.daemon import registry_state
from tierd.daemon.remote_binding import with_stored_remote
from tierd.remote.metadata.archive_id import read_archive
from tierd.status.document import TIERER_WAIT_S, StatusDocument
from tierd.status.recovery_point import RecoveryState, RecoveryStatus
from tierd.status.recovery_problem import find_recovery_problem
from tierd.status.wal_report import create_wal_row
from tierd.tiering.admin.deleted_records import list_from_scan

_TOO_SLOW = f"the bucket was not read within {TIERER_WAIT_S:.0f} s; try `tierd status --remote URL`"
_OnScan = Callable[[BucketInventory], None]


def add_bucket_status(document: StatusDocument, settings: Settings, clock: Clock) -> None:
    """Set the recovery point, the write-ahead log and, if they need a scan, the deleted records that it shows."""

    def add_deleted_records(inventory: BucketInventory) -> None:
        document["deleted_records"] = list(map(asdict, list_from_scan(inventory)))

    mode = describe_mode(document["mode"])
    if mode.accepts_writes:
        recovery = _read_own_recovery(settings, clock, has_partitions=bool(document["partitions"]))
    else:
        recovery = read_offline_recovery(settings, mode, clock, add_deleted_records)
    document["recovery_point"] = recovery.row(clock.now_ms())
    is_judged = mode.has_source and recovery.state is not RecoveryState.UNKNOWN
    if is_judged and (problem := find_recovery_problem(recovery, clock.now_ms())) is not None:
        document["problems"].append(problem.row())
    add_wal_status(document, settings, clock)


def _read_own_recovery(settings: Settings, clock: Clock, *, has_partitions: bool) -> RecoveryStatus:
    """Own mode's recovery point follows from its directories, unless they are new and the bucket has an archive."""
    settings = with_stored_remote(settings)
    if settings.remote.url is None:
        return RecoveryStatus(state=RecoveryState.EMPTY)
    if has_partitions or _has_archive_id(settings):
        return RecoveryStatus(state=RecoveryState.PER_PARTITION)
    try:
        with open_with_deadline(settings, settings.remote.url, clock) as inventory:
            archive = read_archive(inventory.bucket.store, inventory.bucket.keys)
    except TierdError as error:
        return RecoveryStatus(state=RecoveryState.UNKNOWN, error=str(error))
    if archive is None:
        return RecoveryStatus(state=RecoveryState.PER_PARTITION)
    reason = f"{inventory.bucket.url} holds an archive, but the data directory is empty; run `tierd doctor`"
    return RecoveryStatus(state=RecoveryState.UNKNOWN, error=reason)


def _has_archive_id(settings: Settings) -> bool:
    with Registry.open_read_only(settings.state_dir / REGISTRY) as registry:
        return registry is not None and registry_state.archive_id(registry) is not None


def add_wal_status(document: StatusDocument, settings: Settings, clock: Clock) -> None:
    """Add what the write-ahead log has, if *settings* turn it on. Blocks for a few seconds at most."""
    interval_ms = settings.remote.wal_interval_ms
    if interval_ms is None or not describe_mode(document["mode"]).owns_logs:
        return
    settings = with_stored_remote(settings)
    if settings.remote.url is None:
        return
    try:
        with open_with_deadline(settings, settings.remote.url, clock) as inventory:
            tail = read_current_tail(inventory.bucket)
    except TierdError as error:
        document["wal"] = create_wal_row(clock.now_ms(), interval_ms=interval_ms, error=str(error))
    else:
        document["wal"] = build_stopped_row(tail, document["partitions"], interval_ms, clock.now_ms())
        add_logged_ends(tail, document["partitions"], is_mirror=describe_mode(document["mode"]).mirrors_cluster)
        document["problems"] += [problem.row() for problem in list_tail_problems(tail)]


def read_offline_recovery(
    settings: Settings, mode: Mode, clock: Clock, on_scan: _OnScan = lambda _: None
) -> RecoveryStatus:
    """For all but own mode. Blocks for a few seconds at most. The state is UNKNOWN if the bucket cannot be read."""
    settings = with_stored_remote(settings)
    if settings.remote.url is None:
        return RecoveryStatus(state=RecoveryState.UNKNOWN, error="no bucket is given; use --config or --remote")
    try:
        with open_with_deadline(settings, settings.remote.url, clock) as inventory:
            if not mode.mirrors_cluster:
                inventory.scan(FOR_STATUS, depth=FOR_LISTING)
                on_scan(inventory)
            return RecoveryReader(inventory.bucket, inventory.catalog, clock).read(inventory.topics.values())
    except TierdError as error:
        return RecoveryStatus(state=RecoveryState.UNKNOWN, error=str(error))


@contextmanager
def open_with_deadline(
    settings: Settings, url: str, clock: Clock, too_slow: str = _TOO_SLOW
) -> Iterator[BucketInventory]:
    """Interrupt the block's requests after a few seconds, with the message *too_slow*. Raise TierdError if it fails."""
    deadline_ms = clock.monotonic_ms() + TIERER_WAIT_S * 1000
    try:
        with open_inventory(settings, url) as inventory:
            interruption = threading.Timer(TIERER_WAIT_S, inventory.bucket.store.close)
            interruption.start()
            try:
                yield inventory
            finally:
                interruption.cancel()
    except (TierdError, OSError) as error:
        is_late = clock.monotonic_ms() >= deadline_ms
        raise TierdError(too_slow if is_late else str(error)) from error
