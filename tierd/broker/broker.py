"""Broker lifecycle: starts the listeners and background tasks, and shuts them down in order."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from tierd.base.clock import Clock
from tierd.broker.api.configs import ConfigHandlers
from tierd.broker.api.dispatcher import LargeResponseLimiter, RequestDispatcher
from tierd.broker.api.metadata import (
    LeaderHandlers,
    MetadataHandlers,
)
from tierd.broker.api.topics import TopicHandlers
from tierd.broker.common.ports import BatchValidator, Handler, RemoteTier, Worker, is_fenced
from tierd.broker.components import BrokerComponents, MetadataBackupTier
from tierd.broker.fetch.list_offsets import ListOffsets
from tierd.broker.groups.admin_handlers import GroupAdminHandlers
from tierd.broker.groups.consumer_group_handlers import ConsumerGroupHandlers
from tierd.broker.groups.consumer_group_manager import ClassicMemberAdapter
from tierd.broker.groups.coordinator import with_durable_appends
from tierd.broker.groups.membership_handlers import GroupHandlers
from tierd.broker.groups.offset_handlers import OffsetTopicIdAdapter
from tierd.broker.maintenance.file_monitor import FileMonitor, UnreadableMonitor
from tierd.broker.maintenance.log_dir_moves import (
    LogDirHandlers,
)
from tierd.broker.monitoring.problems import LoginState
from tierd.broker.monitoring.source import SourceMonitor
from tierd.broker.monitoring.status import build_status
from tierd.broker.network.acceptor import AdvertisedAddress
from tierd.broker.network.listeners import Listeners
from tierd.broker.network.sasl.credential_handlers import CredentialHandlers
from tierd.broker.network.sender import ReadFailed
from tierd.broker.network.server import Server
from tierd.broker.partitions.data_dirs import DataDir, NoDirectoryLeft
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry
from tierd.broker.quotas.manager import QuotaHandlers
from tierd.broker.quotas.throttling import MutationQuota, RequestThrottler
from tierd.broker.security import cluster_checks, group_checks
from tierd.broker.security.acl_handlers import AclHandlers
from tierd.broker.security.admin_audit import with_auditing
from tierd.broker.security.authorizer import ApiCheck, with_authorization
from tierd.broker.security.cluster_checks import with_read_only
from tierd.broker.security.group_checks import TransactionChecks
from tierd.broker.security.topic_checks import TopicChecks
from tierd.broker.transactions.handlers import (
    HangingTransactionHandlers,
    TransactionHandlers,
)
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.problems import Refusal
from tierd.protocol.codes import ApiKey, Operation, ResourceType
from tierd.protocol.primitives import RequestHeader
from tierd.status.document import BrokerStatus
from tierd.status.wal import WalStatus

STOP_GRACE_S = 5.0


class _Service(Protocol):
    async def run(self) -> None:
        """Run until stopped. An exception terminates the daemon."""


class Broker:
    """The Kafka broker. Create it after `PartitionManager.begin`. Event loop thread only."""

    def __init__(
        self,
        settings: Settings,
        registry: Registry,
        partitions: PartitionManager,
        tier: RemoteTier | None,
        clock: Clock,
        *,
        cluster_id: str,
        worker: Worker | None = None,
        validator: BatchValidator | None = None,
        backup_tier: MetadataBackupTier | None = None,
    ) -> None:
        """Without a *worker*, nothing is compacted. Without a *validator*, large batches are validated in a thread.
        *backup_tier* stores backups of group offsets, ACLs and quotas in the bucket."""
        parts = self.components = BrokerComponents(
            settings, registry, partitions, tier, clock, worker=worker, validator=validator, backup_tier=backup_tier
        )
        self.settings, self.partitions, self.tier = settings, partitions, tier
        self.counters, self.commits = parts.counters, parts.commits
        self.topics, self.moves, self.housekeeping = parts.topics, parts.moves, parts.housekeeping
        self.wal = parts.wal
        self.file_monitor = FileMonitor(partitions, tier)
        self.unreadable_monitor = UnreadableMonitor(partitions, tier)
        self.listeners = Listeners(settings, parts.users, clock, parts.counters, parts.audit)
        self.housekeeping_task: asyncio.Task[None] | None = None
        """Ends when the broker stops, or with an error that must terminate the daemon."""
        self.source: SourceMonitor | None = None
        self.kafka_login: LoginState | None = None
        """In mirror mode, the daemon sets it before the broker starts."""
        self.reloaded_refusals = settings.refusals
        """The refusals of the settings as they were last loaded. The daemon sets them at each reload."""
        self.serve_options: tuple[str, ...] = ()
        """The words with which `tierd serve` starts this daemon again. The daemon sets them."""
        self.on_directory_failed: Callable[[], None] = lambda: None
        self._background: dict[_Service, asyncio.Task[None]] = {}
        control = build_handlers(parts, cluster_id, self.listeners.advertised)
        dispatcher = RequestDispatcher(
            parts.produce, parts.fetch, control, parts.counters, LargeResponseLimiter(partitions)
        )
        self.server = Server(
            RequestThrottler(dispatcher, parts.quotas, parts.counters, parts.disk_throttle),
            settings.listener,
            clock,
            parts.read_threads,
            self._read_failed,
            parts.counters,
        )
        self.server.audit = parts.audit
        parts.users.on_removed = self.server.disconnect_users

    async def start(self) -> tuple[str, int] | None:
        """Start serving and return the first listener's bound address, if any. Raise StartRefused if one is in use."""
        parts = self.components
        await self.topics.resume()
        address = self.listeners.open(self.server)
        if is_fenced(self.tier):
            self.close_listeners()
        self.housekeeping_task = asyncio.create_task(self.housekeeping.run())
        loop = asyncio.get_running_loop()
        self.partitions.offline_partitions.watch(loop.call_soon_threadsafe, self._directory_failed)
        await self.moves.resume()
        for service in (
            self.moves,
            parts.transactions,
            parts.expiry,
            *parts.exports,
            parts.log_cleaner,
            self.file_monitor,
            self.unreadable_monitor,
            self.wal,
        ):
            if service is not None:
                self._spawn(service)
        return address

    def close_listeners(self) -> None:
        """Close all connections and refuse new ones, so that clients look up the address again and find the owner."""
        for name in self.listeners.addresses:
            self.server.close_listener(name)

    def list_refusals(self) -> list[Refusal]:
        """Return what has been turned off since the startup, and the other settings that the last load refused."""
        applied = (*self.settings.refusals, *self.listeners.refused.values())
        in_force = {refusal.problem: refusal for refusal in applied if refusal.effect is not None}
        others = [Refusal(refusal.problem) for refusal in self.reloaded_refusals if refusal.problem not in in_force]
        return [*in_force.values(), *others]

    def reconfigure(self, settings: Settings) -> None:
        """Apply the reloadable settings (see `config.reload`). The caller leaves all other settings unchanged."""
        self.settings = settings
        self.components.set_disk_thresholds(settings)

    def _spawn(self, service: _Service) -> None:
        task = self._background[service] = asyncio.create_task(service.run())
        task.add_done_callback(self._on_service_exit)

    async def _join(self, service: _Service) -> None:
        """Wait for a stopped background task to exit. Its done callback has already reported any error."""
        if service in self._background:
            await asyncio.wait({self._background[service]})

    async def _cancel(self, service: _Service) -> None:
        if service in self._background:
            self._background[service].cancel()
            await self._join(service)

    def _read_failed(self, error: ReadFailed) -> None:
        for data_dir in self.partitions.data_dirs:
            if data_dir.directory is not None and Path(error.filename).is_relative_to(data_dir.path):
                data_dir.directory.health.note(error)

    def _directory_failed(self, data_dir: DataDir) -> None:
        self.partitions.take_offline(data_dir)
        self.on_directory_failed()
        if not self.partitions.directories:
            self.housekeeping.fail(NoDirectoryLeft(self.partitions.data_dirs.offline))

    def _on_service_exit(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.housekeeping.fail(error)

    async def stop(self, *, quick: bool = False) -> None:
        """Finish in-flight requests (unless *quick*), close connections and stop background work. Logs stay open."""
        parts = self.components
        parts.fetch.stop()
        self.listeners.close()
        await self.server.stop(0 if quick else STOP_GRACE_S)
        parts.expiry.stop()
        await self._join(parts.expiry)
        for export in parts.exports:  # An unresponsive bucket must not delay the shutdown.
            await self._cancel(export)
        await parts.transactions.close()  # The next startup completes transactions that are decided but not finished.
        await self._join(parts.transactions)
        parts.consumer_groups.close()
        parts.coordinator.close()
        await parts.deferred_appends.close()
        await self.topics.close()
        if parts.authorizer is not None:
            await parts.authorizer.close()
        await parts.quotas.close()
        await parts.delete_records.close()
        await self._cancel(self.unreadable_monitor)
        if parts.remote_reads is not None:
            await parts.remote_reads.close()
        await self.stop_compaction()
        await self.stop_moves()
        await self._stop_wal(quick=quick)
        if parts.bucket_commits is not None:
            parts.bucket_commits.close()
        self.file_monitor.stop()
        await self._join(self.file_monitor)
        await parts.segment_repairer.close()
        self.housekeeping.stop()
        self.partitions.offline_partitions.unwatch()
        if self.housekeeping_task is not None:
            await self.housekeeping_task
        if parts.audit is not None:
            await parts.audit.close()
        await parts.users.close()
        parts.read_threads.shutdown(wait=False)
        parts.lookup_threads.shutdown(wait=False, cancel_futures=True)

    async def _stop_wal(self, *, quick: bool) -> None:
        if self.wal is None or self.wal not in self._background:
            return
        if not quick:
            await self.wal.write_last_cut()
        await self._cancel(self.wal)

    async def stop_moves(self) -> None:
        """Stop the log directory moves. Unfinished ones restart at the next startup."""
        self.moves.stop()
        await self._join(self.moves)

    async def stop_compaction(self) -> None:
        """Abort the compaction in progress. Segments that were already swapped in are kept."""
        if self.components.log_cleaner is not None:
            self.components.log_cleaner.stop()
            await self._join(self.components.log_cleaner)

    async def status(self) -> BrokerStatus:
        """Return the document that `tierd status` displays."""
        return await build_status(self.partitions, self.tier)

    def wal_status(self) -> WalStatus | None:
        """Return None if there is no write-ahead log."""
        return None if self.wal is None else self.wal.status()


# --- Builds the table that maps API keys to handlers. The dispatcher routes Produce, Fetch and ApiVersions itself.
# `tierd.protocol.codes` lists the supported versions.


def build_handlers(
    components: BrokerComponents, cluster_id: str, advertised: AdvertisedAddress
) -> dict[ApiKey, Handler]:
    """Return all handlers, wrapped with the quota, read-only, ACL and audit checks that are configured."""
    settings, topics, partitions = components.settings, components.topics, components.partitions
    ids = components.producer_ids
    table: dict[ApiKey, Handler] = {
        ApiKey.LIST_OFFSETS: ListOffsets(partitions, components.tier, components.lookup_threads),
        ApiKey.DELETE_RECORDS: components.delete_records,
        **MetadataHandlers(topics, partitions, settings, cluster_id, advertised).table(),
        **LeaderHandlers(partitions).table(),
        **TopicHandlers(topics, partitions, settings, components.coordinator.delete_topic_offsets).table(),
        **ConfigHandlers(topics, partitions, settings, advertised).table(),
        **LogDirHandlers(partitions, components.moves, settings).table(),
        **_group_handlers(components, advertised),
        **TransactionHandlers(
            components.transactions, components.topic_ids, ids.next_id, components.offsets.ensure, ids.prefetch
        ).table(),
        **HangingTransactionHandlers(partitions, components.markers).table(),
        **CredentialHandlers(components.users).table(),
        **AclHandlers(components.authorizer).table(),
        **QuotaHandlers(components.quotas).table(),
    }
    table |= MutationQuota(components.quotas, partitions, settings.num_partitions).wrap(table)
    if not mode_of(settings).accepts_writes:
        table = with_read_only(table, build_authorization_checks(components))
    if components.authorizer is not None:
        table = with_authorization(table, build_authorization_checks(components), components.authorizer)
    table = OffsetTopicIdAdapter(partitions).wrap(table)
    return table if components.audit is None else with_auditing(table, components.audit, partitions)


def build_authorization_checks(components: BrokerComponents) -> dict[ApiKey, ApiCheck]:
    """Return the authorization check of each API."""
    topics = TopicChecks(components.partitions, auto_create=components.settings.auto_create_topics)
    return {
        **topics.table(),
        **cluster_checks.table(),
        **group_checks.table(),
        **TransactionChecks(components.partitions).table(),
    }


def _group_handlers(components: BrokerComponents, advertised: AdvertisedAddress) -> dict[ApiKey, Handler]:
    coordinator, topic_ids = components.coordinator, components.topic_ids
    table = {
        **GroupHandlers(
            coordinator,
            topic_ids,
            lambda listener: (components.settings.node_id, *advertised(listener)),
            verifier=components.transactions,
            classic_members=ClassicMemberAdapter(coordinator, components.consumer_groups, topic_ids),
            topic_filter=_topic_visibility(components),
        ).table(),
        **ConsumerGroupHandlers(
            coordinator, components.consumer_groups, topic_ids, topic_filter=_topic_visibility(components)
        ).table(),
        **GroupAdminHandlers(coordinator, topic_ids).table(),
    }
    return with_durable_appends(table, components.offsets)


def _topic_visibility(components: BrokerComponents) -> Callable[[RequestHeader], Callable[[str], bool]]:
    """Return a factory for the filter that limits a topic listing to what the request's principal may describe."""
    authorizer = components.authorizer
    if authorizer is None:
        return lambda header: lambda topic: True

    def filter_for(header: RequestHeader) -> Callable[[str], bool]:
        rights = authorizer.permissions(header.session)
        return lambda topic: rights.may(Operation.DESCRIBE, ResourceType.TOPIC, topic)

    return filter_for
