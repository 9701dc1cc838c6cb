"""Computes /health, /metrics and the systemd status line on demand from the daemon's current state."""

import asyncio
import logging
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from tierd import __version__
from tierd.base.text import counted
from tierd.broker.broker import Broker
from tierd.broker.monitoring.problems import describe_throttling, list_problems, list_refusal_conditions, scan_problems
from tierd.broker.monitoring.status import build_status
from tierd.broker.partitions.data_dirs import DataDir
from tierd.config.modes import mode_of
from tierd.daemon.http.metrics import (
    Distribution,
    Health,
    HealthState,
    Sample,
    broker_samples,
    partition_samples,
    to_seconds,
)
from tierd.daemon.status.queries import (
    POLLED_MAX_AGE_MS,
    all_failures,
    build_recovery_samples,
    build_wal_row,
    build_wal_samples,
    export_failures,
    list_archive_problems,
    list_wal_problems,
    query_recovery,
)
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import TiererClient
from tierd.protocol.codes import ApiKey
from tierd.reader.verify.last_result import read_failure, read_last_success_ms
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.format.views import ClaimState
from tierd.remote.wrappers.metering import BOUNDS_MS
from tierd.status.problems import Outage, Problem, ProblemKind
from tierd.status.retention import describe_clock_alarm
from tierd.status.text import sanitize
from tierd.storage.fs import ballast
from tierd.tiering.context.bucket_usage import UsageRow
from tierd.watch.model.replicas import PinSpace

log = logging.getLogger(__name__)

_CHECK_INTERVAL_S = 5.0
_PARTITIONS_PER_CHECK = 100
"""With more partitions, they are scanned less often, so that the idle cost does not grow with their number."""
_MAX_LISTED = 5
"""How many problems of each kind /health lists. `tierd status` lists all."""


class HealthMonitor:
    """The source of /health, /metrics and the systemd status line, computed from broker and tierer state.

    Event loop thread only. All methods are fast and read-only.
    """

    def __init__(self, broker: Broker, tierer: TiererClient | None) -> None:
        self._broker = broker
        self._tierer = tierer
        self._problems: Sequence[Problem] = ()
        """The partitions' problems at the last call of `health`."""
        self._logged = HealthState.OK

    @property
    def outage(self) -> Outage | None:
        return None if self._tierer is None else self._tierer.heartbeat.health.outage

    async def log_changes(self) -> None:
        """Log each change of the health's state, until cancelled."""
        unscanned = 0
        while True:
            await asyncio.sleep(_CHECK_INTERVAL_S)
            if (unscanned := unscanned - _PARTITIONS_PER_CHECK) <= 0:
                self._problems, unscanned = await scan_problems(self._broker.partitions), self._partition_count
            if self.health(self._problems).state is not self._logged:
                await self.refresh()  # the last heartbeat may not have the cause yet
                self._log_change(self.health(self._problems))

    def _log_change(self, health: Health) -> None:
        if health.state is self._logged:
            return
        before, self._logged = self._logged, health.state
        first, *others = health.reasons or ("",)
        more = f" (and {counted(len(others), 'more reason')}; see `tierd status`)" if others else ""
        level = {HealthState.OK: logging.INFO, HealthState.DEGRADED: logging.WARNING}.get(health.state, logging.ERROR)
        log.log(level, "health changed from %s to %s%s%s", before, health.state, first and f": {sanitize(first)}", more)

    def summary(self) -> str:
        """Return the status line for systemd."""
        claim = "no bucket" if self._tierer is None else f"claim {self._tierer.claim.state}"
        if not mode_of(self._broker.settings).writes_bucket:
            claim = "archive mode (read-only)"
        elif mode_of(self._broker.settings).reads_broker_files:
            claim = f"watch mode for Kafka node {self._broker.settings.node_id}"
        elif self._tierer is not None and self._tierer.heartbeat.health.pause is not None:
            claim += ", uploads are paused (tierd resume)"
        if self._broker.source is not None:
            claim += ", mirror mode" if self._broker.source.error is None else ", the source cluster is unavailable"
        if self._throttled_directories():
            claim += f", low on disk space: {describe_throttling(self._broker.settings)}"
        connections = counted(self._broker.server.connections, "connection")
        return f"{counted(self._partition_count, 'partition')}, {connections}, {claim}"

    def _throttled_directories(self) -> list[DataDir]:
        return self._broker.components.disk_throttle.throttled_dirs()

    @property
    def _partition_count(self) -> int:
        return len(self._broker.partitions) + len(self._broker.partitions.read_only)

    async def refresh(self) -> None:
        """Update the state of the tierer and of a mirror's source that `health` reports."""
        if self._broker.source is not None:
            self._broker.source.refresh()
        if self._tierer is not None:
            await self._tierer.heartbeat.refresh()

    def health(self, problems: Sequence[Problem] | None = None) -> Health:
        """Return the daemon's health with its reasons.

        *problems* are the partitions' current problems, if the caller has listed them already.
        """
        failing, degraded = self.list_conditions()
        if self._tierer is not None:
            degraded += [*self._tierer.heartbeat.health.failures, *map(str, export_failures(self._broker))]
        self._problems = list_problems(self._broker.partitions) if problems is None else problems
        degraded += _summarize([*self._problems, *self._list_other_problems()])
        of_wal = list_wal_problems(self._broker, self._tierer)
        degraded += _summarize([problem for problem in of_wal if self.outage is None or not problem.awaits_bucket])
        state = HealthState.FAILING if failing else HealthState.DEGRADED if degraded else HealthState.OK
        claim = None if self._tierer is None else str(self._tierer.claim.state)
        details = {"version": __version__, "epoch": self._broker.partitions.epoch, "claim": claim}
        return Health(state, (*failing, *degraded), details)

    def _list_other_problems(self) -> Iterable[Problem]:
        of_source = () if self._broker.source is None else self._broker.source.list_problems()
        return [*of_source, *list_archive_problems(self._broker, self._tierer)]

    def list_conditions(self) -> tuple[list[str], list[str]]:
        """Return the reasons for FAILING and for DEGRADED, except the problems and archiving failures."""
        directories = list(self._broker.partitions.data_dirs)
        source = self._broker.source
        failing, degraded = list_refusal_conditions(
            self._broker.partitions,
            self._tierer,
            self._broker.settings,
            self._broker.serve_options,
            is_mirror=source is not None,
        )
        if source is not None and source.lasting_error:
            degraded.insert(0, source.lasting_error)
        if not any(directory.find_refusal() for directory in directories):
            degraded += _describe_full_state_directory(self._broker.settings.state_dir)
        degraded += [
            f"{directory.path} is low on space: {describe_throttling(self._broker.settings)}"
            for directory in self._throttled_directories()
        ]
        degraded += [
            f"the certificate of listener {name} has expired"
            for name, expires_ms in self._broker.listeners.expiries_ms.items()
            if expires_ms < self._broker.partitions.clock.now_ms()
        ]
        if self._tierer is not None:
            health = self._tierer.heartbeat.health
            degraded += self._list_bucket_conditions(self._tierer)
            degraded += [space.detail for space in health.pin_space if space.is_low and space.detail]
            degraded += health.blocking_conditions
        settings = self._broker.settings
        is_clock_reported = self._tierer is not None and mode_of(settings).writes_bucket  # as a failure of retention
        if not is_clock_reported and (alarm := describe_clock_alarm(self._broker.components.clock_guard.check())):
            degraded.append(alarm)
        if settings.remote.url and (failure := read_failure(settings.state_dir, settings.remote.url)):
            degraded.append(str(failure))
        return failing, degraded

    def _list_bucket_conditions(self, tierer: TiererClient) -> list[str]:
        """Return the outage and what else keeps the tierer from using the bucket, each once."""
        outage = self.outage
        claim = tierer.claim
        reasons = [None if outage is None else str(outage)]
        if claim.state is ClaimState.PENDING and not (outage is not None and claim.awaits_bucket):
            reasons.append(f"uploads are suspended: {claim.detail}")
        reasons.append(tierer.problem)
        return list(dict.fromkeys(filter(None, reasons)))

    async def samples(self) -> Iterable[Sample]:
        document, (failures, failure_problems), recovery_samples = await asyncio.gather(
            build_status(self._broker.partitions, self._tierer, self._broker.source),
            all_failures(self._broker, self._tierer),
            self._recovery_samples(),
        )
        of_wal = list_wal_problems(self._broker, self._tierer)
        per_partition = (sample for row in document["partitions"] for sample in partition_samples(row))
        return [
            *self._process_samples(),
            *recovery_samples,
            *build_wal_samples(build_wal_row(self._broker, document["partitions"])),
            *self._problem_samples([*failure_problems, *of_wal, *self._list_other_problems()]),
            *self._failure_samples(failures),
            *await self._bucket_samples(),
            *await self._archiving_samples(),
            *await self._eviction_samples(failures),
            *per_partition,
        ]

    async def _eviction_samples(self, failures: Sequence[Failure]) -> list[Sample]:
        """The prediction is absent while tierd cannot free space, so that alerts then go by the free space."""
        keeper = self._broker.components.space_keeper
        can_free_space = self._can_free_space(failures)
        samples = []
        for directory in self._broker.partitions.data_dirs:
            label = (str(directory.path),)
            free_bytes = await keeper.predict_free_bytes(directory) if can_free_space else None
            samples.append(Sample("tierd_disk_evict_threshold_bytes", keeper.evict_bytes, label))
            samples.append(Sample("tierd_disk_free_after_eviction_bytes", free_bytes, label))
        return samples

    def _can_free_space(self, failures: Sequence[Failure]) -> bool:
        tierer = self._tierer
        if tierer is None or tierer.claim.state is not ClaimState.HELD or self._list_bucket_conditions(tierer):
            return False
        is_failing = any(failure.operation in (Operation.UPLOAD, Operation.RETENTION) for failure in failures)
        return not is_failing and tierer.heartbeat.health.pause is None

    async def _recovery_samples(self) -> Iterable[Sample]:
        """Archive mode has none, because the bucket that it serves may have ended long ago."""
        mode = mode_of(self._broker.settings)
        if not mode.has_source:
            return ()
        return build_recovery_samples(await query_recovery(self._tierer, mode, POLLED_MAX_AGE_MS))

    async def _bucket_samples(self) -> list[Sample]:
        """Return the tierer's bucket request counters, or nothing while it is unresponsive."""
        if self._tierer is None:
            return []
        rows = await self._tierer.query(m.get_usage(None, since_start=True, by_topic=True)) or ()
        return [sample for row in rows for sample in _usage_samples(row)]

    async def _archiving_samples(self) -> list[Sample]:
        """Return the metrics that stay available while the tierer is down."""
        settings = self._broker.settings
        if self._tierer is None or settings.remote.url is None:
            return []
        await self.refresh()
        verified_ms = await asyncio.to_thread(read_last_success_ms, settings.state_dir, settings.remote.url)
        counters, bounds_s = self._tierer.counters, [bound_ms / 1000 for bound_ms in BOUNDS_MS]
        durations = {
            row.operation: Distribution(bounds_s, row.counts, row.total_ms / 1000) for row in counters.latencies
        }
        return [
            Sample("tierd_upload_failures", counters.failed_uploads),
            Sample("tierd_last_verify_success_timestamp_seconds", to_seconds(verified_ms)),
            *(Sample("tierd_s3_request_duration_seconds", value, (name,)) for name, value in durations.items()),
        ]

    def _process_samples(self) -> list[Sample]:
        broker, sessions = self._broker, self._broker.components.fetch_sessions
        return [
            Sample("tierd_up", 1),
            Sample("tierd_build_info", 1, (__version__,)),
            Sample("tierd_owner_epoch", broker.partitions.epoch),
            Sample("tierd_partitions", self._partition_count),
            Sample("tierd_connections", broker.server.connections),
            *broker_samples(broker.counters, lambda key: ApiKey(key).name),
            *(
                Sample("tierd_tls_certificate_expiry_timestamp_seconds", expires_ms / 1000, (name,))
                for name, expires_ms in broker.listeners.expiries_ms.items()
            ),
            Sample("tierd_fetch_sessions", len(sessions)),
            Sample("tierd_fetch_session_partitions", sessions.partitions),
            Sample("tierd_fetch_session_evictions", sessions.evicted),
            *self._directory_samples(),
            *self._tier_samples(),
            *self._source_samples(),
        ]

    def _source_samples(self) -> Iterator[Sample]:
        if (source := self._broker.source) is not None:
            yield Sample("tierd_source_up", int(source.error is None))
            yield Sample("tierd_source_fetched_bytes", source.progress.fetched_bytes)
            yield Sample("tierd_source_throttle_seconds", source.progress.throttled_ms / 1000)

    def _directory_samples(self) -> Iterator[Sample]:
        for directory in self._broker.partitions.data_dirs:
            label, space = (str(directory.path),), directory.space()
            yield Sample("tierd_directory_offline", int(not directory.online), label)
            yield Sample("tierd_disk_free_bytes", None if space is None else space[1], label)
            if (throttle := self._broker.components.disk_throttle).enabled:
                yield Sample("tierd_disk_pause_seconds", throttle.delay_for(directory) / 1000, label)
        yield Sample("tierd_moves", len(list(self._broker.moves)))

    def _failure_samples(self, failures: Sequence[Failure]) -> Iterator[Sample]:
        if self._tierer is not None:
            counts = Counter(failure.operation for failure in failures)
            yield from (Sample("tierd_archiving_failures", counts[name], (name.value,)) for name in Operation)

    def _problem_samples(self, others: Sequence[Problem]) -> Iterator[Sample]:
        counts = Counter(problem.kind for problem in (*list_problems(self._broker.partitions), *others))
        for kind in ProblemKind:
            yield Sample("tierd_problems", counts[kind], (str(kind),))

    def _tier_samples(self) -> list[Sample]:
        if self._tierer is None:
            return []
        return [
            *(Sample("tierd_claim", int(self._tierer.claim.state is state), (str(state),)) for state in ClaimState),
            Sample("tierd_tierer_up", int(self._tierer.ready and self._tierer.heartbeat.unresponsive_reason is None)),
            Sample("tierd_tierer_silent_seconds", self._tierer.heartbeat.unresponsive_ms / 1000),
            Sample("tierd_bucket_silent_seconds", self._tierer.heartbeat.health.bucket_unresponsive_ms / 1000),
            Sample("tierd_tierer_starts", 1 + self._tierer.restarts),
            Sample("tierd_copies_paused", int(self._tierer.heartbeat.health.pause is not None)),
            Sample("tierd_pinned_bytes", self._tierer.heartbeat.health.pinned_bytes),
            *(sample for space in self._tierer.heartbeat.health.pin_space for sample in _pin_space_samples(space)),
        ]


def _describe_full_state_directory(path: Path) -> Iterator[str]:
    with suppress(OSError):  # the daemon exits if the directory is gone
        if ballast.is_full(path):
            yield f"{path} is full: changes of topics are refused, and uploads cannot be recorded"


def _pin_space_samples(space: PinSpace) -> Iterator[Sample]:
    label = (space.directory,)
    yield Sample("tierd_pin_space_low", int(space.is_low), label)
    yield Sample("tierd_pin_time_left_seconds", to_seconds(space.time_left_ms), label)


def _usage_samples(row: UsageRow) -> Iterator[Sample]:
    labels = (row.topic, row.operation)
    yield Sample("tierd_bucket_requests", row.requests, labels)
    if row.sent_bytes:
        yield Sample("tierd_bucket_sent_bytes", row.sent_bytes, labels)
    if row.received_bytes:
        yield Sample("tierd_bucket_received_bytes", row.received_bytes, labels)


def _summarize(all_problems: Sequence[Problem]) -> Iterator[str]:
    """List the first few problems of each kind and count the rest, because one failed disk can cause thousands."""
    by_kind: dict[ProblemKind, list[Problem]] = {}
    for problem in all_problems:
        by_kind.setdefault(problem.kind, []).append(problem)
    for kind, of_kind in by_kind.items():
        yield from map(str, of_kind[:_MAX_LISTED])
        if len(of_kind) > _MAX_LISTED:
            yield f"{counted(len(of_kind) - _MAX_LISTED, 'more problem')} of kind '{kind}'"
