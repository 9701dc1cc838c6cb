"""The broker's side of uploading its own logs: has the bucket's earlier writers fenced, and serves RPC callbacks.

The other side is `own_handlers`. Event loop only.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from tierd.base.ids import PartitionId
from tierd.remote.status.views import RemoteStatus
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient
from tierd.tierer.local_state_cache import LocalStateCache
from tierd.tiering.model.initial_claim import UNCLAIMED
from tierd.tiering.model.local_tier import LocalTier
from tierd.tiering.model.options import OpenReport, OpenRequest
from tierd.tiering.model.repairs import Repair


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
            m.EvictLocal.handled_by(lambda evict, _: local.evict(evict.part, evict.local_start)),
            m.MoveLogStart.handled_by(lambda move, _: local.move_log_start(move.part, move.log_start)),
            m.RollSegments.handled_by(lambda roll, _: local.roll_segments(roll.parts)),
            m.RemoteChanged.handled_by(self._on_remote_changed),
            m.ClaimChanged.handled_by(self._on_claim_changed),
            m.TopicIsNewer.handled_by(self._on_topic_is_newer),
            m.RepairsApplied.handled_by(lambda applied: on_late_repairs(applied.repairs)),
            m.TombstoneWritten.handled_by(self._on_tombstone_written),
        )

    async def open(self) -> OpenReport:
        """Claim the bucket. After a restart, resume the existing claim and report to the broker what has changed."""
        client, old_claim, old_remotes = self._client, self._client.claim, self._client.remotes
        views, topics = self._state.snapshot()
        request = replace(self._request, views=views, topics=topics, claimed=old_claim if self._is_restart else None)
        report = await client.rpc.call(m.Open(request), on_reply=self._apply_report)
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

    def _on_remote_changed(self, change: m.RemoteChanged) -> None:
        self._client.remotes[change.remote.id] = change.remote
        self._local.remote_changed(change.remote)

    def _on_claim_changed(self, change: m.ClaimChanged) -> None:
        self._client.claim = change.claim
        if self._client.ready:  # otherwise `open` reports the claim
            self._local.claim_changed(change.claim)

    def _on_topic_is_newer(self, change: m.TopicIsNewer) -> None:
        self._state.record_newer_config(change.topic_id, change.settings, change.origin)
        self._local.topic_is_newer(change.topic_id, change.settings, change.origin)

    def _on_tombstone_written(self, change: m.TombstoneWritten) -> None:
        self._state.forget_topic(change.topic_id)
        self._local.tombstone_written(change.topic_id)
