"""The daemon's startup, signal handling and shutdown. Signal handlers only set events; this module owns all tasks."""

import asyncio
import logging
import os
import signal
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from tierd.base.clock import Clock, SystemClock
from tierd.base.errors import Exit, TierdError, UsageError, WrongStartOptions
from tierd.base.garbage_collection import FullCollectionPolicy, loading_modules
from tierd.base.ids import Uuid
from tierd.base.log_output import OUTAGE_LOG_FILTER
from tierd.broker.broker import Broker
from tierd.config.location_types import HostPort
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.serving import UNCHANGED, Change, apply_live_settings, explain_adopted, find_changes
from tierd.daemon.clock_monitor import ClockMonitor
from tierd.daemon.control.table import create_handlers, with_auditing
from tierd.daemon.control_socket import ControlServer, Progress, Request, Response
from tierd.daemon.erase.command import EraseCommand
from tierd.daemon.kafka_login import KafkaLoginMonitor, create_login_monitor
from tierd.daemon.listener_guard import ListenerGuard
from tierd.daemon.mirroring import Mirroring, create_source_client
from tierd.daemon.remote_binding import record_remote
from tierd.daemon.reporting import CoverageReporter
from tierd.daemon.startup.assembly import LocalStorage, assemble_own_mode, assemble_read_only, tierer_options
from tierd.daemon.startup.data_directories import with_adopted_node_id
from tierd.daemon.startup.early_start import EarlyStart, StartFlags
from tierd.daemon.startup.progress import StartupProgress, SystemdNotifier
from tierd.daemon.startup.recovery import Recovery
from tierd.daemon.startup.settings_check import require_free_addresses
from tierd.daemon.status.document import SnapshotSource, describe_loading
from tierd.daemon.status.health_monitor import HealthMonitor
from tierd.daemon.status.queries import find_excluded_topics
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import TiererClient
from tierd.ipc.channel import SpawnedChild
from tierd.remote.format.views import ClaimState
from tierd.storage.fs import ballast
from tierd.storage.fs.disk_failure import MonitoredDisk, StateDirectoryHealth
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.segment.index_rebuild import LoadCancelled
from tierd.watch.model.excluded_topics import ExclusionLog

if TYPE_CHECKING:
    from tierd.daemon.http.server import HttpServer

log = logging.getLogger(__name__)

_STATUS_INTERVAL_S = 5.0
_AFTER_RECOVERY = "later starts need no --recover or --lost; if tierd is a service, press Ctrl-C and start the service"
_STDERR = 2
_FINAL_UPLOAD_MS = 15_000
"""With the rest of a shutdown, this fits into the 30 seconds that Kubernetes allows by default."""
_SWITCH_INTERVAL_S = 0.0005
"""After each system call, the event loop may wait this long for a thread that encodes a checkpoint or a response."""


def run(settings: Settings, load_settings: SettingsLoader, early_start: EarlyStart, flags: StartFlags) -> int:
    """Serve until SIGTERM or SIGINT and return the exit code. A second signal stops without waiting for clients.

    *load_settings* is called for each reload.

    If a startup without the bucket later finds that the bucket is ahead of this host, the startup is repeated without
    the *flags*.

    Raise StartRefused, or the error of a background task that failed, so that the service manager restarts tierd.
    """

    def reload() -> Settings:
        return with_adopted_node_id(load_settings())

    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    FullCollectionPolicy(SystemClock()).install()
    daemon = _Daemon(with_adopted_node_id(settings), reload, flags)
    code = early_start.run(daemon.main)
    while daemon.restart_settings is not None:
        daemon = _Daemon(daemon.restart_settings, reload, StartFlags(other_options=flags.other_options))
        code = asyncio.run(daemon.main())
    return code


class _Daemon:
    def __init__(self, settings: Settings, load_settings: SettingsLoader, flags: StartFlags) -> None:
        self._settings = settings
        self._load_settings = load_settings
        self._notifier = SystemdNotifier()
        self._progress = StartupProgress(self._notifier)
        self._state_health = StateDirectoryHealth(settings.state_dir)
        disk = MonitoredDisk(PosixDisk(), self._state_health)
        self._storage = LocalStorage(settings, disk=disk, on_progress=self._progress.update, flags=flags)
        self._stop = asyncio.Event()
        self._force_stop = asyncio.Event()
        self._outdated = asyncio.Event()
        self._is_restarting = False
        self._reload_requested = asyncio.Event()
        self._terminal = os.isatty(_STDERR)
        self._ballast: asyncio.Future[None] | None = None
        self._claim_recorded = False
        self._exclusion_log = ExclusionLog()
        self._source = create_source_client(settings) if mode_of(settings).mirrors_cluster else None
        self._mirroring: Mirroring | None = None
        self._login: KafkaLoginMonitor | None = None
        self._recovery: Recovery | None = None

    @property
    def restart_settings(self) -> Settings | None:
        """The settings with which to start again after `main`, or None to exit."""
        return self._settings if self._is_restarting and not self._stop.is_set() else None

    async def main(self, spawned_tierer: SpawnedChild | None = None) -> int:
        self._storage.spawned_tierer = spawned_tierer
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._on_stop_signal)
        loop.add_signal_handler(signal.SIGHUP, self._on_sighup)
        clean = False
        try:
            require_free_addresses(self._settings)
            await self._open()
            clean = True
            await self._serve()
        except LoadCancelled as stopped:
            log.info("%s", stopped)
            clean = clean and self._storage.is_clean  # the logs have not been compared with the bucket
        except WrongStartOptions as refusal:
            if not mode_of(self._settings).owns_logs:
                raise
            from tierd.daemon.startup.refusal_advice import complete_advice

            raise await asyncio.to_thread(complete_advice, refusal, self._storage) from None
        finally:
            await loop.run_in_executor(None, lambda: self._storage.close(clean=clean))
            self._notifier.close()
        return Exit.DONE

    async def _open(self) -> None:
        """Open the logs in a thread. Raise LoadCancelled if a signal arrives before all are open."""
        opening = asyncio.get_running_loop().run_in_executor(None, self._storage.open)
        try:
            await self._progress.report_until_done(opening)
        finally:
            await opening

    def _on_stop_signal(self) -> None:
        self._progress.stop()
        (self._force_stop if self._stop.is_set() else self._stop).set()

    def _on_sighup(self) -> None:
        """Reload the settings on SIGHUP, or shut down if the signal means that the terminal was closed."""
        if self._terminal and not os.isatty(_STDERR):
            self._on_stop_signal()
        else:
            self._reload_requested.set()

    async def _serve(self) -> None:
        broker: Broker
        tierer: TiererClient | None
        if not mode_of(self._settings).owns_logs:
            broker, tierer = await assemble_read_only(self._storage, self._progress.interruptible_scan)
        else:
            self._recovery = await self._assemble_broker()
            broker, tierer = self._recovery.broker, self._recovery.tierer
            broker.serve_options = self._storage.flags.other_options
            self._state_health.start_checking()
        notice = explain_adopted(self._settings) if mode_of(self._settings).owns_logs else None
        if notice is not None and any(topic.row.adopted and not topic.internal for topic in broker.partitions.topics()):
            log.info("%s", notice)
        if self._source is not None and tierer is not None:
            self._mirroring = Mirroring(broker, tierer, self._source)
        self._log_excluded_topics(broker)
        monitor = HealthMonitor(broker, tierer)
        OUTAGE_LOG_FILTER.is_outage = lambda: monitor.outage is not None
        if tierer is not None and mode_of(self._settings).has_source:
            self._login = broker.kafka_login = create_login_monitor(broker, tierer, self._source)
        reloader = ConfigReloader(broker, tierer, self._load_settings, self._login)
        erase = EraseCommand(broker, tierer, self._storage.disk, self._find_source_id)
        commands = create_handlers(broker, tierer, self._settings.state_dir, erase, self._mirroring)
        commands = with_auditing({**commands, "reload": reloader.handle_request}, broker.components.audit)
        control = ControlServer(self._settings.control_socket, commands, partial(describe_loading, broker))
        http = self._http_server(monitor, SnapshotSource(broker, tierer, erase.list_warnings))
        clock_monitor = ClockMonitor(broker, tierer, self._storage.disk)
        guard = ListenerGuard(broker, tierer)
        stall_detector = EventLoopStallDetector(self._storage.clock)
        stall_detector.start()
        try:
            await clock_monitor.start()
            await guard.start(is_recovery=self._storage.flags.is_recovery)
            await erase.start()
            address = await broker.start()
            await control.start()
            self._storage.startup_marker.close()
            if http is not None:
                log.info("health and metrics", extra={"listening": str(HostPort(*await http.start()))})
            self._announce_ready(broker, address)
            self._notifier.ready(monitor.summary())
            jobs = [reloader.run(self._reload_requested), erase.resume(), clock_monitor.run(), guard.run()]
            await self._until_stopped(broker, tierer, monitor, jobs)
        finally:
            self._is_restarting = self._outdated.is_set() and not self._stop.is_set()
            self._settings = broker.settings
            await erase.close()
            await self._shut_down(broker, tierer, control, http)
            await clock_monitor.close()
            stall_detector.stop()

    def _find_source_id(self, topic_id: Uuid) -> Uuid | None:
        return None if self._mirroring is None else self._mirroring.fetcher.find_source_id(topic_id)

    def _announce_ready(self, broker: Broker, address: tuple[str, int] | None) -> None:
        fields = {}
        if address is not None:
            advertised = broker.listeners.advertised("")
            fields = {"listening": str(HostPort(*address)), "advertised": str(HostPort(*advertised))}
        log.info("ready", extra=fields)
        if self._storage.flags.is_recovery:
            log.info(_AFTER_RECOVERY)
        print(f"tierd ready on {fields['listening']}" if fields else "tierd ready without a listener", flush=True)

    async def _assemble_broker(self) -> Recovery:
        """Build the broker while reporting progress, because scanning a large bucket and starting its logs is slow."""
        progress = self._progress
        assembling = asyncio.ensure_future(
            assemble_own_mode(
                self._storage,
                begin_phase=progress.begin_phase,
                scan_context=progress.interruptible_scan,
                on_outdated=self._outdated.set,
            )
        )
        try:
            await progress.report_until_done(assembling)
        finally:
            done = await assembling
        return done

    def _http_server(self, monitor: HealthMonitor, snapshots: SnapshotSource) -> HttpServer | None:
        address = self._settings.http.address
        if address is None:
            return None
        with loading_modules():
            from tierd.daemon.http.server import HttpServer

        return HttpServer(
            address.host,
            address.port,
            health=monitor.health,
            samples=monitor.samples,
            refresh=monitor.refresh,
            snapshot=snapshots.get,
            is_refused=self._settings.http.is_refused,
        )

    async def _until_stopped(
        self, broker: Broker, tierer: TiererClient | None, monitor: HealthMonitor, jobs: Iterable[Awaitable[None]]
    ) -> None:
        """Supervise the running daemon and its *jobs* until a stop signal arrives. Raise if a background task fails.

        The systemd watchdog is notified from here, on the event loop that serves clients.
        """
        assert broker.housekeeping_task is not None
        interval_s = min(_STATUS_INTERVAL_S, self._notifier.watchdog_interval_s or _STATUS_INTERVAL_S)
        stopped = asyncio.ensure_future(self._stop.wait())
        tasks: list[asyncio.Future[Any]] = [asyncio.ensure_future(job) for job in (*jobs, monitor.log_changes())]
        tasks.append(asyncio.ensure_future(self._outdated.wait()))
        if self._recovery is not None:
            tasks.append(asyncio.ensure_future(self._recovery.maintain_records()))
        if self._login is not None and self._login.is_needed:
            tasks.append(asyncio.ensure_future(self._login.run()))
        if tierer is not None and mode_of(self._settings).follows_cluster:
            tasks.append(asyncio.ensure_future(warn_of_split_groups(broker, tierer)))
        fetching = None if self._mirroring is None else asyncio.ensure_future(self._mirroring.run())
        if fetching is not None:
            tasks.append(fetching)
        elif tierer is not None and mode_of(self._settings).owns_logs:
            tasks.append(asyncio.ensure_future(CoverageReporter(broker, tierer).run()))
        try:
            while not stopped.done() and not self._outdated.is_set():
                done, _ = await asyncio.wait(
                    {stopped, *tasks, broker.housekeeping_task},
                    timeout=interval_s,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for task in done:
                    task.result()
                self._state_health.require_identity()
                self._maintain_ballast()
                self._log_excluded_topics(broker)
                await self._record_late_claim(broker)
                self._notifier.watchdog()
                self._notifier.status(monitor.summary())
        finally:
            stopped.cancel()
            for background in tasks:
                background.cancel()
            if fetching is not None:  # nothing may be appended once the broker has stopped
                await asyncio.wait({fetching})

    def _log_excluded_topics(self, broker: Broker) -> None:
        """Log the topics that own or mirror mode has started to leave out. In watch mode, the tierer does that."""
        if mode_of(self._settings).owns_logs and broker.tier is not None:
            self._exclusion_log.update(find_excluded_topics(broker))

    async def _record_late_claim(self, broker: Broker) -> None:
        """Bind the state directory to the bucket once a claim that was pending at startup is held."""
        if self._claim_recorded or broker.tier is None or broker.tier.claim.state is not ClaimState.HELD:
            return
        try:
            await asyncio.to_thread(record_remote, self._storage.registry, self._settings.remote, claimed=True)
        except (TierdError, OSError) as error:
            log.warning("cannot record the bucket's connection settings yet: %s", error)
        else:
            self._claim_recorded = True

    def _maintain_ballast(self) -> None:
        """Create or release the ballast file, which reserves disk space so that eviction still works on a full disk.

        This runs in a thread, because the event loop must not block on disk I/O.
        """
        if self._ballast is None or self._ballast.done():
            loop, state_dir = asyncio.get_running_loop(), self._settings.state_dir
            self._ballast = loop.run_in_executor(None, ballast.maintain_ballast, state_dir)

    async def _shut_down(
        self, broker: Broker, tierer: TiererClient | None, control: ControlServer, http: HttpServer | None
    ) -> None:
        """Stop the broker, then the tierer, then the control and HTTP servers. Only watch mode waits for the bucket."""
        if self._is_restarting:  # systemd would terminate a service that is stopping
            self._notifier.status("restarting")
            self._notifier.watchdog()
        else:
            self._notifier.stopping("stopping")
        log.info("stopping")
        if tierer is not None and self._stop.is_set() and mode_of(self._settings).reads_broker_files:
            await self._upload_before_stop(tierer)
        await self._stop_broker(broker)
        if tierer is not None:
            await tierer.close()
        if self._recovery is not None:
            await self._recovery.record_shutdown()
        await control.stop()
        if http is not None:
            await http.stop()

    async def _upload_before_stop(self, tierer: TiererClient) -> None:
        """Do what `tierd copy --wait --roll` does, until the time limit or a second signal."""
        upload = asyncio.ensure_future(tierer.call_while_responsive(m.upload_before_stop(timeout_ms=_FINAL_UPLOAD_MS)))
        forced = asyncio.ensure_future(self._force_stop.wait())
        await asyncio.wait({upload, forced}, timeout=_FINAL_UPLOAD_MS / 1000 + 1, return_when=asyncio.FIRST_COMPLETED)
        forced.cancel()
        try:
            why = "the upload was cut short" if upload.cancel() else upload.result()
        except TierdError as error:
            why = str(error)
        if why is not None:
            log.warning("the latest records may stay only in Kafka until the next start: %s", why)

    async def _stop_broker(self, broker: Broker) -> None:
        stopping = asyncio.ensure_future(broker.stop(quick=self._force_stop.is_set()))
        forced = asyncio.ensure_future(self._force_stop.wait())
        await asyncio.wait({stopping, forced}, return_when=asyncio.FIRST_COMPLETED)
        forced.cancel()
        if not stopping.done():
            await broker.stop(quick=True)
        await stopping


# --- Warns that consumer groups are local to one tierd, if several instances share the bucket. Event loop thread only.
_MAX_WARNINGS_PER_CHECK = 100


@dataclass(slots=True)
class SplitGroupWarning:
    """Logs one warning for each group. It remembers only the groups that exist, whose number the coordinator limits."""

    list_groups: Callable[[], Collection[str]]
    count_nodes: Callable[[], Awaitable[int]]
    """May raise TierdError."""
    _warned: set[str] = field(default_factory=set)

    async def check(self) -> None:
        groups = set(self.list_groups())
        self._warned &= groups
        if not (new := groups - self._warned):
            return
        try:
            nodes = await self.count_nodes()
        except TierdError:
            return  # /health reports an unreachable bucket, and the next check tries again
        for group in sorted(new)[:_MAX_WARNINGS_PER_CHECK] if nodes > 1 else ():
            self._warned.add(group)
            log.warning(
                "this consumer group exists only on this tierd; give all its consumers this one address, not a list or "
                "a load balancer, or they will receive records twice and lose their committed offsets",
                extra={"group": group, "nodes": nodes},
            )


async def warn_of_split_groups(broker: Broker, tierer: TiererClient) -> None:
    """Check the broker's groups every `remote.refresh.interval.ms`, until cancelled."""

    async def count_nodes() -> int:
        fleet = await tierer.call(m.get_fleet())
        return len({broker.settings.node_id, *fleet.unreadable, *(report.node for report in fleet.nodes)})

    warning = SplitGroupWarning(broker.components.coordinator.loaded_group_ids, count_nodes)
    while True:
        await asyncio.sleep(broker.settings.remote.refresh_interval_ms / 1000)
        await warning.check()


# --- Detects and logs event loop stalls, during which no request is served and nothing on the loop can report it.
# A thread checks that a timer on the loop has run recently. If the thread itself ran late, the whole process was not
# scheduled, and that is logged instead.
_INTERVAL_S: Final = 1.0
_THRESHOLD_MS: Final = 5_000
_FRAMES: Final = 4


class EventLoopStallDetector:
    """A monitor thread that logs when the event loop is blocked. Call `start` and `stop` on the monitored loop."""

    def __init__(self, clock: Clock, *, interval_s: float = _INTERVAL_S, threshold_ms: int = _THRESHOLD_MS) -> None:
        self._clock = clock
        self._interval_s = interval_s
        self._threshold_ms = threshold_ms
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._tick_ms = clock.monotonic_ms()
        self._stopped = threading.Event()
        self._timer = self._loop.call_soon(self._tick)
        self._thread = threading.Thread(target=self._run, name="stall-detector", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._timer.cancel()
        self._thread.join()

    def _tick(self) -> None:
        self._tick_ms = self._clock.monotonic_ms()
        self._timer = self._loop.call_later(self._interval_s, self._tick)

    def _run(self) -> None:
        stalled_since_ms: int | None = None
        checked_ms = self._clock.monotonic_ms()
        while not self._stopped.wait(self._interval_s):
            now_ms, tick_ms = self._clock.monotonic_ms(), self._tick_ms
            elapsed_ms, checked_ms = now_ms - checked_ms, now_ms
            if elapsed_ms >= self._threshold_ms:
                log.warning("the process was not scheduled on a CPU", extra={"for_ms": elapsed_ms})
                continue  # the loop was not scheduled either
            if stalled_since_ms is None and now_ms - tick_ms >= self._threshold_ms:
                stalled_since_ms = tick_ms
                fields = {"for_ms": now_ms - tick_ms, "at": self._loop_stack()}
                log.warning("event loop stalled: no requests are being served", extra=fields)
            elif stalled_since_ms is not None and tick_ms != stalled_since_ms:
                log.warning("event loop resumed", extra={"stood_ms": tick_ms - stalled_since_ms})
                stalled_since_ms = None

    def _loop_stack(self) -> str:
        """Return the loop thread's stack, innermost frame first."""
        frame = sys._current_frames().get(self._loop_thread)
        steps = [] if frame is None else traceback.extract_stack(frame)[-_FRAMES:]
        return ", ".join(f"{step.name} ({step.filename.rpartition('/')[2]}:{step.lineno})" for step in reversed(steps))


# --- Reloads the settings of a running daemon, on SIGHUP and for `tierd config reload`.
SettingsLoader = Callable[[], Settings]
"""Loads the settings from the daemon's command line and configuration file. It blocks, and raises SettingsError."""


class ConfigReloader:
    """Applies changed settings to the broker and the tierer. Event loop thread only."""

    def __init__(
        self,
        broker: Broker,
        tierer: TiererClient | None,
        load_settings: SettingsLoader,
        login: KafkaLoginMonitor | None,
    ) -> None:
        self._login = login
        self._broker = broker
        self._tierer = tierer
        self._load_settings = load_settings
        self._lock = asyncio.Lock()

    async def reload(self) -> tuple[Change, ...]:
        """Load the settings again, apply those that can change without a restart, and return all differences.

        Raise UsageError if the new settings or Kafka credentials are invalid. Nothing is changed in that case. A
        refused setting is no error: it becomes a problem of the daemon, as it would at startup.
        """
        async with self._lock:
            current = self._broker.settings
            requested = await asyncio.to_thread(self._load_settings)
            diff = await asyncio.to_thread(find_changes, current, requested)
            settings = await asyncio.to_thread(apply_live_settings, current, requested)  # validation accesses the disk
            if self._login is not None and (credentials := await self._login.reload()) is not None:
                diff += (credentials,)
            self._broker.reloaded_refusals = requested.refusals
            if settings != current:
                self._broker.reconfigure(settings)
                if self._tierer is not None:
                    await self._tierer.reconfigure(tierer_options(settings, self._tierer.options))
        for change in diff:
            level, label = (logging.INFO, "changed") if change.live else (logging.WARNING, "needs a restart")
            log.log(level, "%s: %s", label, change)
        for refusal in requested.refusals:
            log.error("%s", refusal.problem)
        return diff

    async def run(self, requested: asyncio.Event) -> None:
        """Reload and log the result each time *requested* is set, until cancelled."""
        while True:
            await requested.wait()
            requested.clear()
            try:
                if not await self.reload():
                    log.info("no settings changed")
            except UsageError as error:
                log.error("%s: %s", UNCHANGED, error)

    async def handle_request(self, request: Request, progress: Progress) -> Response:
        """Handle `tierd config reload`. The result is [{path, before, after, live}], after a progress line {refused}
        for each refused setting."""
        try:
            changes = await self.reload()
        except UsageError as error:
            raise UsageError(f"{UNCHANGED}:\n{error}") from error
        refusals = self._broker.reloaded_refusals
        for refusal in refusals:
            progress({"refused": str(refusal.problem)})
        return Response([asdict(change) for change in changes], Exit.USAGE if refusals else Exit.DONE)
