"""Pins what Kafka closes, and lets go of it once the bucket has it. It never waits for the cluster or the bucket."""

import logging
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import chain

from tierd.base.errors import DiskFull
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.spans import Span
from tierd.remote.failures import Failure, Operation
from tierd.remote.heads import Gap, Head
from tierd.tiering.state import TierState
from tierd.tiering.watching.given_up import GivenUp
from tierd.tiering.watching.holes import outdated_from
from tierd.tiering.watching.known import Known
from tierd.tiering.watching.log_dirs import LogDirs
from tierd.tiering.watching.offline import read_epochs
from tierd.tiering.watching.pins import OnlyHere, Pins, oldest
from tierd.tiering.watching.scan import partition_of, scan
from tierd.tiering.watching.values import Ends, Replica

log = logging.getLogger(__name__)

_ALL_MS = 300_000
_NAMED = 5
_CANNOT_PIN = "cannot pin closed segments"
_Failures = dict[tuple[str, TopicPartition | None], str]
"""The error by failed action and partition."""
_WHY = "given up for lack of room: Kafka had deleted them before the bucket had them"


@dataclass(slots=True)
class Keeping:
    """`look` blocks, in any thread; what fails is tried again by the next one."""

    state: TierState
    known: Known
    log_dirs: LogDirs
    given_up: GivenUp
    max_bytes: int | None
    """Of what Kafka has deleted; the oldest is given up beyond that."""
    settled: Callable[[PartitionId], tuple[Head | None, Sequence[Span]]]
    """See `Survey.settled`."""
    is_vouched_for: Callable[[str], bool]
    """Whether `watch.pin.vouched` names a topic."""
    _only_here: list[OnlyHere] = field(default_factory=list)
    _due: set[PartitionId] = field(default_factory=set)
    """Replicas of which something closed may not be kept yet."""
    _left_out: frozenset[PartitionId] = frozenset()
    """Replicas that the last look has taken for compacted."""
    _rescued: set[Replica] = field(default_factory=set)
    """Removed ones whose closed segments are kept."""
    _epochs: dict[PartitionId, int] = field(default_factory=dict)
    """The leader epoch in which each replica was pinned last."""
    _all_ms: int = 0
    """Monotonic time at which all replicas are looked at again: the bucket may have lost what it had."""
    _failures: _Failures = field(default_factory=dict)
    _one: threading.Lock = field(default_factory=threading.Lock)

    @property
    def pins(self) -> Pins:
        return self.log_dirs.pins

    def look(self, ends: Mapping[PartitionId, Ends]) -> None:
        """*ends* were known to be those of the replicas before this call: what it finds below them is stable."""
        with self._one:
            known, failures = self.known, _Failures()
            if self.log_dirs.renew():
                self._all_ms = 0
            now_ms, places = self.state.clock.now_ms(), self.pins.places
            known.look = scan(known.look, places, wanted=known.wants, now_ms=now_ms, assigned_ids=known.assigned_ids)
            self._transfer_pins(failures)
            for replica in known.look.replicas.gone:
                self.pins.left_behind(replica.id)
                self._epochs.pop(replica.id, None)
            self._rescued.intersection_update(known.look.replicas.removed)
            for replica in set(known.look.replicas.removed) - self._rescued:
                with self._trying(_CANNOT_PIN, failures, replica.name):
                    self._rescue(replica, ends.get(replica.id))
            for part in self._to_pin(ends):
                with self._trying(_CANNOT_PIN, failures, known.replicas[part].name):
                    self._pin(part, ends.get(part))
            for part in self.pins.parts:
                with self._trying("what the bucket has is kept for longer", failures):
                    self.pins.unpin(part, self._needless(part))
            for part, name in self.pins.names.items():
                if self.is_vouched_for(name.topic) and part not in self._due and part not in self._left_out:
                    with self._trying("pins that are vouched for are not stable yet", failures):
                        self.pins.vouch(part)
            with self._trying("the room that pins take is not looked after", failures):
                self._make_room()
            self._failures = failures

    def _transfer_pins(self, failures: _Failures) -> None:
        """Move pins from a provisional id, or from Kafka's id, to the id under which the replica is archived."""
        replicas, pinned = self.known.look.replicas, set(self.pins.parts)
        for replica in (*replicas.by_id.values(), *replicas.removed) if pinned else ():
            former = {PartitionId(topic_id, replica.id.partition) for topic_id in replica.local_topic_ids}
            for old in (former - {replica.id}) & pinned:
                with self._trying(_CANNOT_PIN, failures, replica.name):
                    self.pins.transfer(old, replica)
                    self._due.add(replica.id)
                    pinned.remove(old)

    def ripe(self, ends: Mapping[PartitionId, Ends]) -> set[PartitionId]:
        """Partitions with pins that a look with *ends* would find stable, or that an election may have dropped; and
        those that are compacted no more."""
        left_out = filter(None, map(self.known.replicas.get, self._left_out))
        wanted = {one.id for one in left_out if self.known.is_wanted(one)}
        elected = {part for part in ends.keys() & self.pins.parts if not self.is_checked(part, ends[part])}
        stable = {part for part, end in self.pins.unsure_ends.items() if part in ends and end <= ends[part].last_stable}
        return wanted | elected | stable

    def is_checked(self, part: PartitionId, ends: Ends) -> bool:
        """Whether its pins have been held against the replica in this leader epoch."""
        return self.pins.stock(part) is None or self._epochs.get(part) == ends.leader_epoch

    def _to_pin(self, ends: Mapping[PartitionId, Ends]) -> list[PartitionId]:
        replicas, before, now_ms = self.known.replicas, self._left_out, self.state.clock.monotonic_ms()
        self._due |= {replica.id for replica in self.known.look.replicas.changed} | self.ripe(ends)
        if now_ms >= self._all_ms:
            self._due |= replicas.keys()
            self._all_ms = now_ms + _ALL_MS
        self._due &= replicas.keys()
        self._left_out = frozenset(
            part for part in self._due | (self._left_out & replicas.keys()) if not self.known.is_wanted(replicas[part])
        )
        self._due |= (before - self._left_out) & replicas.keys()
        return list(self._due)

    def _pin(self, part: PartitionId, ends: Ends | None) -> None:
        if part not in self._left_out:
            stable_to = 0 if ends is None else ends.last_stable
            self.pins.pin(self.known.replicas[part], self._settled(part), stable_to)
        if ends is not None:
            self._epochs[part] = ends.leader_epoch
        self._due.discard(part)

    def _rescue(self, replica: Replica, ends: Ends | None) -> None:
        """What has closed in its last moments, or while no tierd ran. Nobody can be asked of its topic any more: it is
        one to archive if bucket or pins have some of it."""
        head, settled = self.settled(replica.id)
        if head is None and self.pins.stock(replica.id) is None:
            return
        try:
            self.pins.pin(replica, settled, 0 if ends is None else ends.last_stable)
        finally:
            self.pins.left_behind(replica.id)
        self._rescued.add(replica)

    def _needless(self, part: PartitionId) -> Sequence[Span]:
        replica, stock = self.known.replicas.get(part), self.pins.stock(part)
        if replica is not None and stock is not None and not self.known.is_wanted(replica):
            return [
                *self._settled(part),
                *((one.base, one.next_base) for one in stock.closed if one.base in stock.unsure),
            ]
        return self._settled(part)

    def _settled(self, part: PartitionId) -> Sequence[Span]:
        """What the bucket has for good, and of the same history as the replica."""
        (head, spans), replica = self.settled(part), self.known.replicas.get(part)
        end = None if head is None or replica is None else outdated_from(head, read_epochs(replica.directory))
        return spans if end is None else [(start, min(stop, end)) for start, stop in spans if start < end]

    # --- room --------------------------------------------------------------------------------------------------------
    def _make_room(self) -> None:
        self._only_here = self.pins.only_here()
        if self.max_bytes is not None:
            self._give_up(oldest(self._only_here, self.only_here_bytes - self.max_bytes), "watch.pin.max.bytes")
        if (least_bytes := self.state.options.disk_drop_bytes) is not None:
            for place in {one.place for one in self._only_here}:
                here = [one for one in self._only_here if one.place == place]
                self._give_up(oldest(here, least_bytes - self.pins.disk.free_bytes(place)), "tierd.disk.drop.bytes")

    def _give_up(self, going: Sequence[OnlyHere], setting: str) -> None:
        """On record first."""
        names, now_ms = self.pins.names, self.state.clock.now_ms()
        for one in going:
            start, stop = one.view.base, one.view.next_base
            self.given_up.add(one.part, Gap(start=start, stop=stop, reason=_WHY, who=setting, accepted_ms=now_ms))
            facts = {"partition": str(names[one.part]), "start": start, "stop": stop}
            log.error("RECORDS ARE LOST unless another tierd has them, as %s asks for", setting, extra=facts)
            self.pins.unpin(one.part, [(start, stop)])
        if going:
            self._only_here = self.pins.only_here()

    # --- what it says ------------------------------------------------------------------------------------------------
    @property
    def only_here_bytes(self) -> int:
        """On the disk, of segments that Kafka has deleted and the bucket does not have."""
        return sum(one.disk_bytes for one in self._only_here)

    def hindrances(self) -> Iterator[str]:
        """Problems that do not concern the archiving of a particular partition."""
        yield from (f"{action}: {error}" for (action, name), error in self._failures.items() if name is None)

    def list_failures(self) -> Iterator[Failure]:
        """Partitions and log directories whose segments cannot be read, pinned or confirmed."""
        for (action, name), error in self._failures.items():
            if name is not None:
                yield _make_failure(f"{action}: {error}", name)
        yield from (_make_failure(reason, None) for reason in self.log_dirs.left_out.values())
        for path, error in self.known.look.replicas.failed.items():
            name = None if path in self.pins.places else partition_of(path.name)
            yield _make_failure(f"cannot read {path}: {error}", name)
        for part, folder in dict.fromkeys((one.part, one.folder) for one in self._only_here if not one.stable):
            reason = f"{folder} has segments that the cluster never confirmed as committed; see watch.pin.vouched"
            yield _make_failure(reason, TopicPartition(folder.parent.name, part.partition))

    def notes(self) -> Iterator[str]:
        if self._only_here:
            kept = f"{len(self._only_here)} segments that Kafka has deleted are kept until a head names them"
            yield f"{kept}: {self.only_here_bytes} bytes on the disk"
        heads = (self.settled(part)[0] for part in self._left_out)
        for topic in sorted({head.topic for head in heads if head is not None})[:_NAMED]:
            yield f"topic {topic} has become compacted, and is archived no further without watch.compacted=true"

    @contextmanager
    def _trying(self, action: str, failures: _Failures, name: TopicPartition | None = None) -> Iterator[None]:
        """Record an error instead of raising it, so that one partition cannot stop the others."""
        try:
            yield
        except (DiskFull, OSError) as error:
            if all(action != known for known, _ in chain(self._failures, failures)):
                log.warning("%s: %s", action, error)
            failures[action, name] = str(error)


def _make_failure(reason: str, name: TopicPartition | None) -> Failure:
    if name is None:
        return Failure(operation=Operation.ARCHIVE, error=reason)
    return Failure(operation=Operation.ARCHIVE, error=reason, topic=name.topic, partition=name.partition)
