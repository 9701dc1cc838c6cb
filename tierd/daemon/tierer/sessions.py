"""The broker's side of each mode: opens the tierer, and passes its topics and partitions to the broker."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from tierd.base.ids import PartitionId, Uuid
from tierd.broker.topics.read_only_modes import ArchivedTopics, WatchedTopics
from tierd.config.topic_changes import RevisedConfig
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import LocalStateCache, TiererClient
from tierd.remote.format.views import ArchivedTopic, Claim, RemotePartition, RemoteStatus, TopicOrigin
from tierd.storage.view import FollowedPartition
from tierd.tiering.interface.options import UNCLAIMED, LocalTier, OpenReport, OpenRequest
from tierd.tiering.interface.repairs import Repair
from tierd.watch.model.replicas import EndOffsets
from tierd.watch.partition_updates import with_ends


# --- The broker's side of uploading its own logs: has the bucket's earlier writers fenced, and serves RPC callbacks.
# The other side is `own.py`. Event loop only.
class OwnSession:
    """The broker's session with the tierer in own mode: it has the bucket claimed and serves the tierer's callbacks.

    The views in *request* must be those of recovered logs: their `log_end` is what recovery found.
    """

    def __init__(
        self,
        client: TiererClient,
        local: LocalTier,
        request: OpenRequest,
        on_late_repairs: Callable[[Sequence[Repair]], None] = lambda repairs: None,
    ) -> None:
        self._client = client
        self._local = local
        self._request = replace(request, views=(), topics=())
        self._is_restart = False
        self._state = client.local_state = LocalStateCache(
            request.views, request.topics, client.running.is_set, client.rpc.notify
        )
        client.claim = UNCLAIMED
        client.rpc.register(
            m.evict_local.handled_by(local.evict),
            m.move_log_start.handled_by(local.move_log_start),
            m.roll_segments.handled_by(local.roll_segments),
            m.remote_changed.handled_by(self._on_remote_changed),
            m.claim_changed.handled_by(self._on_claim_changed),
            m.topic_is_newer.handled_by(self._on_topic_is_newer),
            m.repairs_applied.handled_by(on_late_repairs),
            m.tombstone_written.handled_by(self._on_tombstone_written),
        )

    async def open(self) -> OpenReport:
        """Claim the bucket. After a restart, resume the existing claim and report to the broker what has changed."""
        client, old_claim, old_remotes = self._client, self._client.claim, self._client.remotes
        views, topics = self._state.snapshot()
        request = replace(self._request, views=views, topics=topics, claimed=old_claim if self._is_restart else None)
        report = await client.rpc.call(m.open_bucket(request), on_reply=self._apply_report)
        client.running.set()
        self._state.flush()
        if self._is_restart:
            if client.claim != old_claim:
                self._local.claim_changed(client.claim)
            for part, remote in client.remotes.items():
                if old_remotes.get(part) != remote:
                    self._local.remote_changed(remote)
        self._is_restart = True
        return report

    def _apply_report(self, report: OpenReport) -> None:
        """Apply the tierer's startup report as soon as it arrives.

        By the time `open` resumes, newer notifications may have been handled.
        """
        self._client.claim, self._client.remotes = report.claim, dict(report.remotes)
        self._state.record_adopted(report.topics)

    async def status(self) -> dict[PartitionId, RemoteStatus]:
        return await self._client.query_upload_status()

    def _on_remote_changed(self, remote: RemotePartition) -> None:
        self._client.remotes[remote.id] = remote
        self._local.remote_changed(remote)

    def _on_claim_changed(self, claim: Claim) -> None:
        self._client.claim = claim
        if self._client.ready:  # otherwise `open` reports the claim
            self._local.claim_changed(claim)

    def _on_topic_is_newer(self, topic_id: Uuid, settings: RevisedConfig, origin: TopicOrigin | None) -> None:
        self._state.record_newer_config(topic_id, settings, origin)
        self._local.topic_is_newer(topic_id, settings, origin)

    def _on_tombstone_written(self, topic_id: Uuid) -> None:
        self._state.forget_topic(topic_id)
        self._local.tombstone_written(topic_id)


# --- Passes the topics found in the bucket to the broker, which serves them read-only (archive mode). Event loop only.


class TopicMirror:
    """Applies the bucket poller's results to the client and to the broker. Watch mode uses it too."""

    def __init__(self, client: TiererClient, sink: ArchivedTopics | WatchedTopics) -> None:
        self._client = client
        self._sink = sink
        self.topics: dict[Uuid, ArchivedTopic] = {}

    def apply(self, changes: m.TopicChanges) -> None:
        self._client.stale_reason = changes.stale_reason
        self._client.stale_awaits_bucket = changes.awaits_bucket
        remotes = self._client.remotes
        for topic_id in (*changes.removed, *(topic.topic_id for topic in changes.changed)):
            if (old := self.topics.pop(topic_id, None)) is not None:
                for partition in old.partitions:
                    del remotes[partition.remote.id]
        for topic in changes.changed:
            self.topics[topic.topic_id] = topic
            remotes.update((partition.remote.id, partition.remote) for partition in topic.partitions)
        self._sink.update_topics(changes.changed, changes.removed)

    def status(self) -> dict[PartitionId, RemoteStatus]:
        remotes = self._client.remotes.items()
        return {part: RemoteStatus(remote=remote, oldest_uncopied_ms=None, waiting=None) for part, remote in remotes}


class ArchiveSession:
    def __init__(self, client: TiererClient, sink: ArchivedTopics) -> None:
        self._client = client
        self._mirror = TopicMirror(client, sink)
        client.subscribe(m.poll_topics(), self._mirror.apply, "the bucket")

    async def open(self) -> None:
        """Open the tierer in archive mode, and return once the broker serves exactly the topics in the bucket."""
        topics = await self._client.rpc.call(m.open_archive())
        self._client.running.set()
        removed = self._mirror.topics.keys() - {topic.topic_id for topic in topics}
        self._mirror.apply(m.TopicChanges(topics, tuple(removed), None))

    async def status(self) -> dict[PartitionId, RemoteStatus]:
        return self._mirror.status()


# --- Passes the bucket's topics and the Kafka broker's replicas to tierd's broker in watch mode. Event loop only.


class WatchSession:
    def __init__(self, client: TiererClient, sink: WatchedTopics) -> None:
        self._client = client
        self._sink = sink
        self._mirror = TopicMirror(client, sink)
        self._replicas: dict[PartitionId, FollowedPartition] = {}
        self._unconfirmed: set[PartitionId] = set()
        """Replicas that a previous tierer reported and the current one has not reported yet."""
        self._tailed: tuple[PartitionId, ...] = ()
        sink.tails.on_change = self._set_tailed
        client.rpc.register(m.end_offsets_changed.handled_by(self._apply_end_offsets))
        client.subscribe(m.poll_topics(), self._apply_topics, "the bucket")
        client.subscribe(m.poll_replicas(), self._apply_replicas, "Kafka's log directories")

    async def open(self) -> None:
        """Open the tierer in watch mode.

        Return without waiting for the first scan. After a restart, the topics known so far remain available.
        """
        await self._client.rpc.call(m.open_watch())
        self._client.running.set()
        self._client.stale_reason = None
        self._unconfirmed = set(self._replicas)
        self._set_tailed(self._tailed)

    async def status(self) -> dict[PartitionId, RemoteStatus]:
        """Return the upload status of partitions that the Kafka broker leads, and the last scan's result for others."""
        led = await self._client.query_upload_status()
        return self._mirror.status() | led

    def _apply_topics(self, changes: m.TopicChanges) -> None:
        self._mirror.apply(changes)
        if changes.complete:
            self._sink.mark_bucket_known()

    def _apply_replicas(self, changes: m.ReplicaChanges) -> None:
        self._unconfirmed.difference_update(replica.id for replica in changes.changed)
        removed = set(changes.removed)
        if changes.complete:
            removed |= self._unconfirmed
            self._unconfirmed = set()
        for part in removed:
            self._replicas.pop(part, None)
        self._replicas.update((replica.id, replica) for replica in changes.changed)
        self._sink.follow(changes.changed, removed)

    def _apply_end_offsets(self, ends: dict[PartitionId, EndOffsets]) -> None:
        known = self._replicas  # an unknown replica is reported shortly, with its end offsets
        updated = {part: with_ends(known[part], new) for part, new in ends.items() if part in known}
        known.update(updated)
        self._sink.follow(updated.values(), ())

    def _set_tailed(self, parts: tuple[PartitionId, ...]) -> None:
        self._tailed = parts
        if self._client.ready:
            self._client.rpc.notify(m.set_tailed_partitions(parts))
