"""Finds the partitions that watch mode should archive and does not, for `status`, `why`, /health and `copy --wait`.

A partition counts as unarchived unless something is known to be archiving it, so an unforeseen cause is reported too.
Event loop thread only.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from tierd.base.clock import Clock
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import Span
from tierd.base.retry import GRACE_MS
from tierd.remote.format.failures import Failure, Operation, is_unavailability
from tierd.remote.format.heads import ALL_OFFSETS
from tierd.watch.broker_state import BrokerState
from tierd.watch.cluster.cluster_poller import ClusterPoller
from tierd.watch.cluster.topic_id_resolver import TopicIdResolver
from tierd.watch.leader.leadership import LeadershipManager
from tierd.watch.model.replicas import Replica, Subscription
from tierd.watch.pins.pin_manager import PinManager


class _Finding(NamedTuple):
    name: TopicPartition
    reason: str
    is_transient: bool
    awaits_bucket: bool = False
    offsets: Span | None = None


@dataclass(slots=True)
class UnarchivedPartitions:
    clock: Clock
    broker: BrokerState
    pin_manager: PinManager
    poller: ClusterPoller
    ids: TopicIdResolver
    leadership: LeadershipManager
    _report_at_ms: dict[TopicPartition, int] = field(default_factory=dict)
    """When the grace period of each partition with a finding ends."""
    _changes: Subscription = field(init=False)
    _findings: dict[PartitionId, _Finding] = field(default_factory=dict)
    _shared_inputs: object = None
    """What `_findings` depend on, apart from the state of each partition."""
    _missing: list[_Finding] = field(default_factory=list)
    _missing_inputs: object = None

    def __post_init__(self) -> None:
        self._changes = self.broker.changes.subscribe()

    def list_failures(self) -> list[Failure]:
        now_ms = self.clock.monotonic_ms()
        partitions = [
            Failure(
                operation=Operation.ARCHIVE,
                error=reason,
                topic=name.topic,
                partition=name.partition,
                awaits_bucket=awaits_bucket,
                offsets=offsets,
            )
            for name, reason, is_transient, awaits_bucket, offsets in self.refresh()
            if not is_transient or self._report_at_ms[name] <= now_ms
        ]
        return [*self.pin_manager.list_failures(), *partitions]

    def has_unreported(self) -> bool:
        """Whether a partition is not archived but still within its grace period."""
        now_ms = self.clock.monotonic_ms()
        return any(finding.is_transient and self._report_at_ms[finding.name] > now_ms for finding in self.refresh())

    def end_grace_periods(self) -> None:
        self.pin_manager.stranded.end_grace_periods()
        self.refresh()
        self._report_at_ms = dict.fromkeys(self._report_at_ms, self.clock.monotonic_ms())

    def refresh(self) -> list[_Finding]:
        """Return the current findings and start the grace period of new ones."""
        self._update_findings()
        findings = [*self._findings.values(), *self._missing]
        deadline_ms = self.clock.monotonic_ms() + GRACE_MS
        self._report_at_ms = {item.name: self._report_at_ms.get(item.name, deadline_ms) for item in findings}
        return findings

    def _update_findings(self) -> None:
        """Check the partitions that have changed, or all of them if a shared input has."""
        broker, cluster = self.broker, self.poller.cluster
        shared = (self.poller.error, self.leadership.context.held, self.ids.state)
        with self._changes.take() as parts:
            replicas = broker.last_scan.replicas
            if shared != self._shared_inputs:
                parts.update(replicas.by_id)
            for part in parts:
                replica = replicas.by_id.get(part)
                if replica is not None and (finding := self._check_replica(replica)) is not None:
                    self._findings[part] = finding
                else:
                    self._findings.pop(part, None)
                if self._missing or (replica is not None and broker.get_placement(replica) is None):
                    self._missing_inputs = None
        self._shared_inputs = shared
        unusable = self.pin_manager.log_dirs.unusable
        inputs = (shared, cluster.led_by, broker.topics, replicas.by_topic, replicas.failed, unusable)
        if inputs != self._missing_inputs:
            self._missing, self._missing_inputs = list(self._find_missing()), inputs

    def _check_replica(self, replica: Replica) -> _Finding | None:
        if self.broker.skips_as_unlisted(replica.name.topic):
            return None
        if self.broker.is_in_sync(replica) and not self.ids.is_confirmed(replica):
            return self._check_unconfirmed(replica)
        if self.broker.leads(replica):
            return self._check_led(replica)
        if self._needs_leader(replica) and (reason := self._explain_missing_leader(replica)):
            return _Finding(replica.name, reason, is_transient=True)
        return None  # the leader's instance archives it, or this one fills in its stable pins

    def _needs_leader(self, replica: Replica) -> bool:
        """Return whether the replica has records that only a leader can confirm.

        An unreachable cluster is reported once, so then only closed segments count.
        """
        if self.pin_manager.pins.unconfirmed_end(replica.id) is not None:
            return True
        return self.poller.error is None and replica.id in self.poller.unanswered

    def _check_unconfirmed(self, replica: Replica) -> _Finding | None:
        if (error := self.ids.get_error(replica.name.topic)) is not None:
            reason = f"cannot resolve the topic id: {error}"
            return _Finding(replica.name, reason, is_transient=False, awaits_bucket=is_unavailability(error))
        has_records = self.pin_manager.pins.has_pins(replica.id) or replica.id in self.poller.unanswered
        if self.leadership.context.held and has_records:
            return _Finding(replica.name, "the topic id is not resolved yet", is_transient=True)
        return None

    def _check_led(self, replica: Replica) -> _Finding | None:
        if (blocker := self.leadership.blockers.get(replica.id)) is not None:
            return _Finding(replica.name, blocker.reason, blocker.is_transient, blocker.awaits_bucket)
        if (reason := self._explain_erased(replica)) is not None:
            return _Finding(replica.name, reason, is_transient=True)
        view = self.leadership.context.views.get(replica.id)
        if view is not None and view.lost:
            offsets = ", ".join(f"{start} to {stop - 1}" for start, stop in view.lost)
            reason = f"offsets {offsets} are missing from {replica.directory}, although its indexes mention them"
            return _Finding(replica.name, reason, is_transient=False)
        if gaps := self.leadership.find_tiered_gaps(replica):
            offsets = ", ".join(f"{start} to {stop - 1}" for start, stop in gaps)
            reason = (
                f"offsets {offsets} are only in Kafka's own tiered storage, which watch mode cannot read. Archive them "
                "under another prefix with `tierd init --mode mirror`, then run `tierd gaps accept` here"
            )
            return _Finding(replica.name, reason, is_transient=False, offsets=(gaps[0][0], gaps[-1][1]))
        is_answered = replica.id not in self.poller.unanswered
        if is_answered and (view is not None or not self.pin_manager.pins.has_pins(replica.id)):
            return None
        if not self.leadership.context.held:
            return None  # reported once for the whole bucket
        if is_answered and replica.id in self.poller.end_offsets.by_partition:
            return _Finding(replica.name, "this instance has not taken over the partition yet", is_transient=True)
        reason = "the broker has not reported its end offsets and leader epoch, which requires Kafka 2.1 or later"
        return _Finding(replica.name, self.poller.error or reason, is_transient=True)

    def _explain_erased(self, replica: Replica) -> str | None:
        """Why the records that Kafka appends next count as erased. None if they do not."""
        erased, ends = self.pin_manager.erased.of(replica.id), self.leadership.ends.get(replica.id)
        if ends is None or ends.high_watermark >= (end := min(erased.hidden_to, erased.end_in(ends.leader_epoch))):
            return None
        if end == ALL_OFFSETS:
            return "the topic was erased as a deleted topic, so its records are not archived; create it again in Kafka"
        return (
            f"Kafka reuses the erased offsets below {end}, and no leader epoch distinguishes its new records from the "
            "erased ones, so they are not archived"
        )

    def _explain_missing_leader(self, replica: Replica) -> str | None:
        """Why no instance is known to archive the replica's records. None if another broker leads it."""
        if self.poller.error is not None:
            return self.poller.error
        placement = self.broker.get_placement(replica)
        if placement is None:
            return (
                f"{replica.directory} has records, but the cluster does not list this partition;"
                " check the Describe permission, and whether the directory is left over from a deleted topic"
            )
        return "the partition has no leader" if placement.leader is None else None

    def _find_missing(self) -> Iterator[_Finding]:
        """Partitions that the broker leads and for which the scan found no usable directory."""
        replicas = self.broker.last_scan.replicas
        led = self.poller.cluster.led_by.get(self.broker.node, frozenset())
        if replicas.failed or self.pin_manager.log_dirs.unusable or self.poller.error:
            return  # the cause is reported already, or the leaders are out of date
        found = {replica.name for replica in replicas.by_id.values() if self.broker.get_placement(replica) is not None}
        for name in sorted(led - found):
            if self.broker.is_selected(name.topic):
                reason = "this broker leads it, but no watched log directory has its log; check watch.log.dirs"
                yield _Finding(name, reason, is_transient=True)
