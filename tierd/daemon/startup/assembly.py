"""Assembles the daemon in the only safe order: locks, topic database, logs, bucket ownership, partitions, broker."""

import errno
import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from tierd.base.clock import Clock, SystemClock
from tierd.base.errors import StartRefused, WrongStartOptions
from tierd.base.files import Disk, path_exists
from tierd.base.ids import TopicPartition
from tierd.broker.broker import Broker
from tierd.broker.maintenance.tierer_callbacks import TiererCallbacks
from tierd.broker.partitions.data_dirs import DataDir
from tierd.broker.partitions.manager import OnMissing, PartitionManager
from tierd.broker.partitions.registry import Registry, settings_for, topic_id_for
from tierd.broker.partitions.repair_log import RepairLog
from tierd.broker.topics.read_only_modes import ArchivedTopics, WatchedTopics, remote_only_log_factory
from tierd.broker.worker.client import LOW_PRIORITY_COMMAND, WorkerClient
from tierd.config.input_files import stat_nearest
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.state_files import CATALOG, COPIES, REGISTRY, SET_ASIDE
from tierd.config.topic_names import OFFSETS_TOPIC, TRANSACTIONS_TOPIC
from tierd.daemon import registry_state, remote_binding
from tierd.daemon.clock_monitor import restore_slow_periods
from tierd.daemon.registry_state import new_identity
from tierd.daemon.reporting import MetadataBackupClient
from tierd.daemon.startup import data_directories, disaster_recovery, power_failure
from tierd.daemon.startup.data_directories import (
    DataDirectories,
    TopicIdLookup,
    find_bucket_ids,
    find_catalog_ids,
    find_deletion,
    find_sibling_ids,
    is_retired,
)
from tierd.daemon.startup.disaster_recovery import DisasterRecovery, to_topic_state
from tierd.daemon.startup.early_start import NO_FLAGS, StartFlags
from tierd.daemon.startup.log_bounds import LogBoundsRecord
from tierd.daemon.startup.progress import mark_starting
from tierd.daemon.startup.promotion import CutStep, Promotion, require_all_online
from tierd.daemon.startup.recovery import Recovery
from tierd.daemon.startup.recovery_journal import RecoveryJournal
from tierd.daemon.startup.repair_reports import delete_replaced_topics, report_repairs
from tierd.daemon.startup.settings_check import check_stored_topics
from tierd.daemon.tierer.client import Session, TiererClient
from tierd.daemon.tierer.command_line import select_command
from tierd.daemon.tierer.sessions import ArchiveSession, OwnSession, WatchSession
from tierd.ipc.channel import SpawnedChild
from tierd.recovery.protection import require_intended_plain_text
from tierd.remote.format.views import ClaimState
from tierd.remote.stores.factory import open_bucket
from tierd.storage.format.file_names import CLEAN_SHUTDOWN
from tierd.storage.fs import ballast
from tierd.storage.fs.database import require_unlocked
from tierd.storage.fs.posix_disk import PosixDisk, make_directory
from tierd.storage.logdir.log_directory import DEFAULT_RESERVE_BYTES, LogDirectory
from tierd.storage.segment.index_rebuild import LoadCancelled, OnProgress, no_progress
from tierd.tiering.interface.options import OpenRequest, Role, TiererOptions, mirror_options, watch_options
from tierd.tiering.interface.repairs import HostState
from tierd.tiering.startup.log_divergence import find_sole_copies_without_catalog

log = logging.getLogger(__name__)

ScanContext = Callable[[], AbstractAsyncContextManager[None]]
"""Returns the context in which the bucket is scanned. It may end the scan with LoadCancelled."""


@dataclass(slots=True)
class LocalStorage:
    """The data directories and the registry. They are opened in a thread, and belong to the event loop afterwards."""

    settings: Settings
    clock: Clock = field(default_factory=SystemClock)
    disk: Disk = field(default_factory=PosixDisk)
    tierer_command: Sequence[str] | None = None
    """The command line that starts the tierer, if it is not that of the mode."""
    spawned_tierer: SpawnedChild | None = None
    """The first tierer, if it is running already."""
    on_progress: OnProgress = no_progress
    flags: StartFlags = NO_FLAGS
    needs_promotion: bool = field(default=False, init=False)
    """Whether `open` found that `--promote` has work left. It has none if the directories are promoted already."""
    is_first_start: bool = field(default=False, init=False)
    """Whether `open` found that the state directory had no mode yet."""
    startup_marker: ExitStack = field(default_factory=ExitStack, init=False)
    """From `open` until this is closed, `tierd status` reports that the daemon is starting."""
    is_clean: bool = field(default=False, init=False)
    """Whether `open` found that every data directory was shut down cleanly."""
    log_bounds: LogBoundsRecord = field(init=False)
    """Set by `open`."""
    _directories: DataDirectories = field(init=False)
    _registry: Registry | None = None

    def __post_init__(self) -> None:
        self._directories = DataDirectories(
            self.settings.data_dirs, self.settings.state_dir, frozenset(self.flags.lost)
        )

    @property
    def directories(self) -> list[LogDirectory]:
        """The usable data directories."""
        return self._directories.usable

    @property
    def unusable(self) -> list[DataDir]:
        return self._directories.unusable

    @property
    def registry(self) -> Registry:
        """The registry (topic database), which is opened or created on first use.

        It is created only after a data directory is locked, because that lock also protects the state directory.
        """
        if self._registry is None:
            self._registry = Registry.open(self.settings.state_dir / REGISTRY)
        return self._registry

    @property
    def cluster_id(self) -> str:
        return self.directories[0].cluster_id

    def open(self) -> None:
        """Lock the data directories, check that they match the state directory, and recover them in parallel.

        Raise StartRefused, DiskFull, OSError, or an error of `on_progress`. The caller must then call `close`.
        """
        try:
            make_directory(self.disk, self.settings.state_dir)
        except OSError as error:
            raise StartRefused(
                f"cannot create the state directory {self.settings.state_dir}: {error.strerror}; pass --state DIR",
                may_pass=error.errno in (errno.EACCES, errno.EROFS),  # as under the mount point of a late disk
            ) from error
        self.startup_marker.enter_context(mark_starting(self.settings.state_dir))
        ballast.update_ballast(self.settings.state_dir)
        self._directories.lock(self._lock, self.registry if path_exists(self.settings.state_dir / REGISTRY) else None)
        for name in (REGISTRY, CATALOG, COPIES):
            require_unlocked(self.settings.state_dir / name)
        self._check_mode()
        self._directories.check(self.registry)
        remote_binding.check_remote(self.registry, self.settings)
        remote_binding.require_mounted(self.registry, self.settings)
        require_intended_plain_text(self.registry, self.settings)
        remote_binding.bind_as_of(self.registry, self.settings)
        check_stored_topics(self.registry, self.settings)
        settings_of = settings_for(self.registry, self.settings.topic_defaults)
        topic_ids = self._topic_ids()

        def load(directory: LogDirectory) -> None:
            directory.load(
                settings_for=settings_of,
                topic_id_for=topic_ids,
                on_progress=self.on_progress,
                needs_journal=mode_of(self.settings).accepts_writes,
            )

        self.is_clean = all(path_exists(directory.path / CLEAN_SHUTDOWN) for directory in self.directories)
        if mode_of(self.settings).owns_logs:
            power_failure.record_boot(self.registry, [directory.path for directory in self.directories])
        self.log_bounds = LogBoundsRecord(self.registry)
        if self.is_clean and mode_of(self.settings).owns_logs:
            repairs = self.log_bounds.correct_log_starts(self.disk, self.directories)
            report_repairs(RepairLog(self.registry), repairs, self.clock.now_ms())
        self._directories.load(load)
        restore_slow_periods(self.disk, self.settings.state_dir, self.directories, self.clock.now_ms())
        if mode_of(self.settings).owns_logs:
            self._prepare_comparison()

    def _prepare_comparison(self) -> None:
        """Do what must precede loading the partitions: that needs one id per name, and creates missing directories."""
        remote = self.settings.remote
        open_remote = None if remote.url is None else partial(open_bucket, remote.url, remote, self.disk, self.clock)
        delete_replaced_topics(
            self.registry,
            self.directories,
            partial(find_deletion, self.settings.state_dir / CATALOG, open_remote),
            partial(is_retired, open_remote),
            partial(find_sole_copies_without_catalog, open_remote, self.clock),
            self.clock.now_ms(),
        )
        self.log_bounds.add_missing_directories(self.directories)

    def _check_mode(self) -> None:
        settings, registry, paths = self.settings, self.registry, [directory.path for directory in self.directories]
        self.is_first_start = registry_state.stored_mode(registry) is None
        if self.flags.promote and self.is_first_start and not self.flags.recover:
            data_directories.check_markers(settings, paths)
        if self.flags.promote:
            recover = self.flags.recover
            self.needs_promotion = registry_state.needs_promotion(registry, settings.state_dir, recover=recover)
        if self.needs_promotion:
            return
        registry_state.require_mode(registry, settings.mode, settings.state_dir)
        data_directories.check_markers(settings, paths)
        registry_state.check_mode(registry, settings.mode, settings.state_dir)
        if mode_of(settings).mirrors_cluster:
            data_directories.write_markers(self.disk, [*paths, settings.state_dir])

    def _topic_ids(self) -> TopicIdLookup:
        settings = self.settings
        registered = topic_id_for(self.registry)
        return TopicIdLookup(
            [
                ("the registry", lambda topic: filter(None, [registered(TopicPartition(topic, 0))])),
                ("the other partitions", partial(find_sibling_ids, [directory.path for directory in self.directories])),
                ("the catalog", partial(find_catalog_ids, settings.state_dir / CATALOG)),
                ("the bucket", partial(find_bucket_ids, settings.remote, self.disk, self.clock)),
            ]
        )

    def record_directories(self) -> None:
        """Record the data directories. Call this once all their partitions are in the registry."""
        self._directories.record(self.registry)

    def _lock(self, path: Path, cluster_id: str | None) -> LogDirectory:
        return LogDirectory.lock(
            path,
            self.disk,
            self.clock,
            node_id=self.settings.node_id,
            cluster_id=cluster_id,
            set_aside=self.settings.state_dir / SET_ASIDE,
            reserve_bytes=ballast.reserve_bytes(self.settings.state_dir, path, self.settings.disk_reserve_bytes),
        )

    def close(self, *, clean: bool) -> None:
        """Try to close every directory, and raise the first error at the end."""
        self.startup_marker.close()
        first_error: OSError | None = None
        for directory in self.directories:
            try:
                directory.close(clean)
            except OSError as error:
                log.error("cannot close a data directory cleanly: %s", error, extra={"directory": str(directory.path)})
                first_error = first_error or error
        if self._registry is not None:
            self._registry.close()
        if first_error is not None:
            raise first_error


async def assemble_own_mode(
    storage: LocalStorage,
    *,
    begin_phase: Callable[[Callable[[], str]], None] = lambda text: None,
    scan_context: ScanContext = nullcontext,
    on_outdated: Callable[[], None] = lambda: None,
) -> Recovery:
    """Claim the bucket and apply the repairs (`recovery.py`). The result has the broker and the tierer's client.

    *begin_phase* receives a function that describes the progress of each slow phase. *on_outdated* is called if a
    claim that is pending on return finds that the startup must be repeated. Raise StartRefused.
    """
    settings = storage.settings
    lost_host = _begin_recovery(storage)
    is_cut = False
    if storage.needs_promotion or (lost_host is not None and not lost_host.is_mirror):
        begin_phase(_describe_scan(storage.clock))
        async with scan_context():
            is_cut = await _create_cut_step(storage, is_host_lost=lost_host is not None).run()
    recovery, callbacks = _prepare_recovery(storage, lost_host, is_cut=is_cut)
    partitions, tierer = recovery.partitions, recovery.tierer
    host = recovery.describe_host(is_clean=storage.is_clean)

    def build_broker() -> Broker:
        broker = _build_broker(storage, partitions, tierer)
        callbacks.roll = broker.housekeeping.roll
        callbacks.on_fenced = broker.close_listeners
        broker.on_directory_failed = recovery.record_tails
        return broker

    if tierer is None:
        await recovery.run(recovery.compare_without_bucket(host), build_broker)
        return recovery
    callbacks.on_outdated = on_outdated
    callbacks.tier = tierer
    begin_phase(_describe_scan(storage.clock))
    session = OwnSession(tierer, callbacks, _build_request(storage, recovery, host), recovery.report_later)
    report = await _start_tierer(tierer, session, scan_context)
    try:
        remote_binding.record_remote(storage.registry, settings.remote, claimed=report.claim.state is ClaimState.HELD)
        begin_phase(partial(_describe_partition_start, partitions))
        await recovery.run(report, build_broker)
    except BaseException:
        await tierer.close()
        raise
    if not mode_of(settings).mirrors_cluster:
        callbacks.after_begin = recovery.broker.components.transaction_recovery.abort_orphaned
    callbacks.begin_waiting()
    return recovery


def _has_mirrored_logs(storage: LocalStorage) -> bool:
    return mode_of(storage.settings).mirrors_cluster or storage.needs_promotion


def _begin_recovery(storage: LocalStorage) -> DisasterRecovery | None:
    """Raise StartRefused if the flags do not fit the local state."""
    if storage.needs_promotion:
        require_all_online(storage.unusable)
    return disaster_recovery.begin_recovery(
        storage.registry,
        storage.directories,
        storage.settings.remote.url,
        requested=storage.flags.recover,
        apply_retention=storage.flags.apply_retention,
        is_mirror=_has_mirrored_logs(storage),
    )


def _create_cut_step(storage: LocalStorage, *, is_host_lost: bool) -> CutStep:
    logs = [local_log for directory in storage.directories for local_log in directory.logs.values()]
    request = OpenRequest(
        views=tuple(local_log.view() for local_log in logs),
        topics=(),
        claimed=None,
        local_epoch=max((local_log.leader_epoch for local_log in logs), default=-1),
        identity=new_identity(*registry_state.claim_holder(storage.registry, storage.directories)),
        role=_choose_role(storage),
        may_take_over=storage.flags.take_over,
        archive_id=registry_state.archive_id(storage.registry),
        lost_host=is_host_lost,
    )
    return CutStep(
        options=tierer_options(storage.settings),
        request=request,
        disk=storage.disk,
        clock=storage.clock,
        registry=storage.registry,
        directories=storage.directories,
        bounds=storage.log_bounds,
        is_wanted=not storage.flags.no_consistent,
    )


def _prepare_recovery(
    storage: LocalStorage, lost_host: DisasterRecovery | None, *, is_cut: bool
) -> tuple[Recovery, TiererCallbacks]:
    """Load the partitions. Raise StartRefused if the flags do not fit them."""
    settings, flags = storage.settings, storage.flags
    journal = RecoveryJournal(storage.registry)
    has_served_producers = lost_host is None and not _has_mirrored_logs(storage)
    partitions = _load_partitions(storage, journal.add_missing if has_served_producers else None)
    if flags.take_over and lost_host is None:
        _require_partitions(settings, partitions)
    callbacks = TiererCallbacks(partitions, storage.clock)
    recovery = Recovery(
        settings=settings,
        disk=storage.disk,
        partitions=partitions,
        bounds=storage.log_bounds,
        journal=journal,
        tierer=None if settings.remote.url is None else _create_tierer_client(storage),
        lost_host=lost_host,
        is_cut=is_cut,
        promotion=Promotion(storage.disk, flags.apply_retention) if storage.needs_promotion else None,
        delete_topic=callbacks.tombstone_written,
    )
    return recovery, callbacks


def _build_request(storage: LocalStorage, recovery: Recovery, host: HostState) -> OpenRequest:
    """It has the live topics, except internal ones, and the deleted ones whose tombstone is not in the bucket yet."""
    registry, partitions = storage.registry, recovery.partitions
    live = [topic.row for topic in partitions.topics() if not topic.internal and not topic.read_only]
    return OpenRequest(
        views=tuple(partition.view() for partition in partitions),
        topics=tuple(map(to_topic_state, (*live, *registry.deleted()))),
        claimed=None,
        local_epoch=recovery.local_epoch,
        identity=new_identity(*registry_state.claim_holder(registry, storage.directories)),
        role=_choose_role(storage),
        may_take_over=storage.flags.take_over,
        registry_epoch=registry_state.last_epoch(registry),
        archive_id=registry_state.archive_id(registry),
        offline=tuple(part for part, _ in partitions.offline_partitions),
        lost_host=recovery.lost_host is not None,
        host=host,
    )


def _choose_role(storage: LocalStorage) -> Role:
    if mode_of(storage.settings).mirrors_cluster:
        return Role.MIRROR
    return Role.PROMOTION if storage.needs_promotion else Role.BROKER


def _create_tierer_client(storage: LocalStorage) -> TiererClient:
    options = tierer_options(storage.settings)
    command = storage.tierer_command or select_command(mode_of(storage.settings))
    return TiererClient(options, storage.clock, command=command, spawned=storage.spawned_tierer)


async def _start_tierer[Opened](tierer: TiererClient, session: Session[Opened], scan_context: ScanContext) -> Opened:
    try:
        async with scan_context():
            return await tierer.start(session)
    except LoadCancelled:
        await tierer.close()
        raise


def _load_partitions(storage: LocalStorage, on_missing: OnMissing | None = None) -> PartitionManager:
    settings = storage.settings
    partitions = PartitionManager(
        storage.registry,
        storage.directories,
        settings.topic_defaults,
        storage.clock,
        node_id=settings.node_id,
        unusable=storage.unusable,
    )
    internal_counts = {
        OFFSETS_TOPIC: settings.offsets_topic_partitions,
        TRANSACTIONS_TOPIC: settings.transactions.topic_partitions,
    }
    partitions.load(on_missing, internal_counts)
    storage.record_directories()
    return partitions


def _require_partitions(settings: Settings, partitions: PartitionManager) -> None:
    """Raise StartRefused if there are no partitions, because --take-over needs a copy of a data directory."""
    if not partitions.registry.topics():
        raise WrongStartOptions(
            f"no partitions in {', '.join(map(str, settings.data_dirs))}: --take-over needs a copy of the owner's "
            "data directory. To continue from the bucket alone",
            ["--recover"],
        )


def _describe_scan(clock: Clock) -> Callable[[], str]:
    """Return a function that describes the startup bucket scan by its elapsed time.

    The text keeps changing, so the scan always counts as progressing. It is bounded by the timeouts for an unresponsive
    bucket or tierer.
    """
    started_ms = clock.monotonic_ms()
    return lambda: f"scanning the bucket ({(clock.monotonic_ms() - started_ms) // 1000} s)"


def _describe_partition_start(partitions: PartitionManager) -> str:
    started = sum(partition.log.leader_epoch == partitions.epoch for partition in partitions)
    return f"starting partitions: {started} of {len(partitions)}"


async def assemble_read_only(
    storage: LocalStorage, scan_context: ScanContext = nullcontext
) -> tuple[Broker, TiererClient]:
    """Build the broker for archive mode or watch mode, without claiming the bucket.

    It serves the bucket's topics and, in watch mode, Kafka's local segments. Only its internal topics are writable.
    Raise StartRefused or RemoteUnavailable.
    """
    settings, registry = storage.settings, storage.registry
    partitions = _load_partitions(storage)
    directory = storage.directories[0]
    tierer = _create_tierer_client(storage)
    if mode_of(settings).reads_broker_files:
        await _start_tierer(tierer, WatchSession(tierer, WatchedTopics(partitions, directory)), scan_context)
    else:
        topics = ArchivedTopics(partitions, remote_only_log_factory(directory))
        await _start_tierer(tierer, ArchiveSession(tierer, topics), scan_context)
    remote_binding.store_remote(registry, settings.remote)
    try:
        local_epoch = max((partition.log.leader_epoch for partition in partitions), default=-1)
        await partitions.begin(local_epoch + 1, {}, None)
    except BaseException:
        await tierer.close()
        raise
    return _build_broker(storage, partitions, tierer), tierer


def tierer_options(settings: Settings, running: TiererOptions | None = None) -> TiererOptions:
    """A reload passes the *running* options, whose client properties only `KafkaLoginMonitor` changes."""
    mode, watch, mirror = mode_of(settings), running and running.watch, running and running.mirror
    return TiererOptions(
        remote=settings.remote,
        state_dir=settings.state_dir,
        node_id=settings.node_id,
        retention_interval_ms=settings.retention_check_ms,
        delete_interval_ms=settings.retention_check_ms,
        disk_reserve_bytes=settings.disk_reserve_bytes,
        disk_evict_bytes=settings.disk_evict_bytes,
        disk_drop_bytes=settings.disk_drop_bytes,
        cache_headroom_bytes=_cache_headroom_bytes(settings),
        topics=settings.topic_defaults,
        cleaner=settings.cleaner,
        watch=watch or (watch_options(settings.watch) if mode.reads_broker_files else None),
        mirror=mirror or (mirror_options(settings.mirror) if mode.mirrors_cluster else None),
        prices=settings.prices,
        as_of_ms=settings.as_of_ms,
    )


def _cache_headroom_bytes(settings: Settings) -> int:
    """Return more than the highest threshold on the read cache's file system, so that the cache triggers none of them.

    If the data shares that file system, a large batch must also fit above the reserve.
    """
    limits: list[int | None] = [settings.disk_reserve_bytes]
    if stat_nearest(settings.state_dir)[1].st_dev in {stat_nearest(path)[1].st_dev for path in settings.data_dirs}:
        limits += [ballast.BALLAST_BYTES, settings.disk_evict_bytes, settings.disk_slow_bytes, settings.disk_drop_bytes]
    highest_bytes = max(limit or 0 for limit in limits)
    return highest_bytes + max(highest_bytes // 4, min(highest_bytes, DEFAULT_RESERVE_BYTES))


def _build_broker(storage: LocalStorage, partitions: PartitionManager, tierer: TiererClient | None) -> Broker:
    settings, clock = storage.settings, storage.clock
    worker = WorkerClient(clock, command=LOW_PRIORITY_COMMAND) if settings.cleaner.enabled else None
    return Broker(
        settings,
        storage.registry,
        partitions,
        tierer,
        clock,
        cluster_id=storage.cluster_id,
        worker=worker,
        validator=WorkerClient(clock),
        backup_tier=None if tierer is None else MetadataBackupClient(tierer),
    )
