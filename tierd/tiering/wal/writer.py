"""The write-ahead log (WAL) in the bucket: the whole rule, and the step that turns a cut into an object.

A segment is uploaded only after it closes, so the newest records would be lost with the host. Every
`remote.wal.interval.ms`, tierd therefore also uploads the new batches of all archived partitions in one
object. remote/LAYOUT.md ("Write-ahead log") specifies the formats. Three things must never happen:

1. A write is acknowledged as being in the bucket, but the next owner of the bucket does not find it.
2. An object is deleted while it has the bucket's only copy of a record that is still wanted.
3. A recovery lacks offsets that the WAL is known to have had, and does not report them.

Terms
-----
The *broker* process serves the clients, and the *tierer* process, in which this module runs, accesses the bucket.

A *run* lasts from a startup of the daemon to its end. It owns the bucket through a *claim*, an object whose key has an
*epoch* above all earlier ones. A later claim *fences* the run. A *fence* is a claim that is written only for that
purpose.

To *log* a partition is to write its batches to the WAL. A *cut* is the end offsets of the logs, and the group offsets,
at one instant. Its object has a *position* (epoch, sequence number) and contains *ranges*, which are the batches since
the last confirmed cut. It also has the *state*: a *row* for every logged partition, changed or not.

For example, the object at position (7, 12) has the range [200, 300) of a partition, and a row with `logged_end` 300 and
`since` (7, 10). The row promises that the segments and the objects from (7, 10) on have all undeleted offsets below
300.

The *WAL record* is no Kafka record, but one small object that names the first needed position and a recent last one.

Part 1: what is promised to a client, and when
----------------------------------------------
By default, the WAL only limits what a lost host takes with it, and no request waits for it. With
`tierd.acks.durability=bucket`, an acks=all write is acknowledged, and a record is shown to consumers, only after these
steps, in this order:

1. Cut. The broker reads all log ends in one turn of its event loop (`broker/wal/cutter.py`), so a cut is consistent
   across partitions. `broker/transactions/markers.py` keeps transactions atomic in it.
2. Flush. The broker commits the logs up to the cut. Otherwise a power failure could shorten a log, which would then
   assign offsets that the WAL has to other records.
3. Write. This module uploads the object.
4. Claim check. This module lists the claims, with a request that begins after the upload has ended.
5. Acknowledgment. The cut is now *confirmed*, and `broker/partitions/bucket_commit.py` completes the waiting requests.

Step 4 is needed because the bucket accepts the uploads of a fenced run, whose keys collide with no others. A successor
works in the opposite order: it first writes its fence, and then lists the WAL. If step 4 finds no fence, the object
was therefore complete before the successor's listing, which includes it. The argument uses no clock, and claims are
never deleted, so it holds however long this process pauses. Step 4 is skipped if no record waits for it.

    Event                   Outcome
    The upload fails or     The cut is not confirmed. The next cut starts at the same offsets, but under the next
    times out               sequence number, so no key is written twice. If the object arrives anyway, it has the same
                            batches at the same offsets, and a recovery takes them once.
    Step 4 fails            The same, although the object is in the bucket.
    Step 4 finds a fence    Nothing more is acknowledged or uploaded. The successor recovers the object if its listing
                            has it, and otherwise ignores it forever.
    The tierer restarts     The broker calls `open` again, and continues from the state in the bucket.
    A local file is         The upload fails. The partition is then left out (`CutAdmission`) and its `logged_end` stays
    unreadable              where it is, so that the other partitions can continue.

An error therefore does not tell a client that its records are absent. As in Kafka, the outcome is unknown.

Part 2: when an object may be deleted
-------------------------------------
An object is *released* once its records are in segments, deleted or in later objects, and its group offsets are stored
elsewhere too. Age alone never releases it. `release_policy.py` decides this, `releaser.py` notes the decision in the
WAL record (`record_keeper.py`), and `releaser.py` deletes the object 15 minutes later, after a claim check. A fenced
run's late upload must also be 24 hours old. An erasure or a key rotation skips both waits.

Part 3: what a recovery takes
-----------------------------
`reader/wal/tail.py` finds the newest readable state, and ignores the late objects of fenced runs. From that state and
the segments, `reader/wal/plan.py` derives which offsets the objects must have, before any batch is read. Those that
cannot be read are reported as lost, and the later ones are kept. The result is ordinary segments, which `restore` and
`replay` read, and which a daemon uploads at startup (`tiering/repair/wal_recovery.py`).
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from tierd.base.errors import CorruptFile, RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.reader.wal.plan import LaterRuns
from tierd.reader.wal.tail import WalTail
from tierd.remote.errors import NotFound
from tierd.remote.format.claims import OwnerClaim
from tierd.remote.format.failures import Operation, error_text, is_unavailability
from tierd.remote.format.wal.objects import read_preamble
from tierd.remote.format.wal.tables import Cut, CutResult, LoggedEnd, PartitionState, PartitionUpdate, WalSection
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.store import ObjectStore
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.options import COMMIT_WITHIN_MS
from tierd.tiering.upload.publisher import MetadataPublisher
from tierd.tiering.wal.object_uploader import (
    ObjectContent,
    State,
    StateTable,
    UnreadableRange,
    WalObjectUploader,
    find_read_error,
    require_writable,
)
from tierd.tiering.wal.record_keeper import WalEnd, WalRecordKeeper

RECORD_POLL_MS = 5_000
"""The interval at which to call `update_record`."""
_RECORD_INTERVAL_MS = 60_000
"""A busy writer updates the WAL record at this interval."""
_IDLE_INTERVALS = 2
"""The writer is idle after this many intervals without an object."""
_OPEN_TIMEOUT_S = 30.0


class SectionProvider(Protocol):
    """Adds *sections* to each object: named data other than batches, such as a mirror's group offsets."""

    async def build_sections(self, cut: Cut, state: State) -> Sequence[WalSection]:
        """Return the sections to add to a cut's object.

        It is called for each cut, with the state that its object would have. A section replaces one of the same name.
        """

    def on_confirmed(self, position: WalPosition | None) -> None:
        """The last cut is confirmed. *position* is None if it needed no object."""


class CutSource(Protocol):
    """The broker's `WalCutter`."""

    def log_again(self, parts: tuple[PartitionId, ...]) -> None: ...

    async def set_barrier(self) -> int: ...


class WalWriter:
    """Writes the broker's cuts, one at a time. Event loop thread only."""

    def __init__(self, context: TiererContext, publisher: MetadataPublisher, keeper: WalRecordKeeper) -> None:
        self.providers: list[SectionProvider] = []
        self.keeps_row: Callable[[PartitionState], bool] = lambda row: True
        """Whether the state keeps the row of a partition that the broker no longer logs."""
        self.on_written: Callable[[WalPosition, int], None] = lambda position, size_bytes: None
        """Called after each successful upload."""
        self.last_failed_ms: int | None = None
        """The bucket's time of the last failed upload, whose object may still arrive."""
        self._context = context
        self._keeper = keeper
        self._admission = CutAdmission(context, publisher)
        self._uploader = WalObjectUploader(context)
        self._table = StateTable()
        self._source: CutSource | None = None
        """None until `open` has succeeded."""
        self._opened = asyncio.Event()
        self._repeat_after_open: dict[PartitionId, None] = {}
        """The partitions that were passed to `log_again` before `open`."""
        self._lock = asyncio.Lock()
        """The broker can abandon a cut, and send the next one before that has ended here."""
        self._written_ms = context.clock.monotonic_ms()
        self._recorded_ms = self._written_ms

    async def open(self, source: CutSource) -> dict[PartitionId, LoggedEnd]:
        """Return the offsets after which the broker may continue. Call it before the first cut. Raise TierdError."""
        tail = await self._keeper.load()
        ends = await self._context.blocking(partial(list_logged_ends, self._context.bucket.store, tail))
        if self._source is None:  # The broker may have abandoned this call and repeated it.
            self._source = source
            rows = list_inherited_rows(tail, self._keeper.claims)
            self._table = StateTable(rows=rows, unlogged=frozenset(rows))
            self._uploader.time_bounds = tail.time_bounds
            self._opened.set()
            self.log_again(self._repeat_after_open)
        return ends

    # --- writing a cut -----------------------------------------------------------------------------------------------
    async def write(self, cut: Cut) -> CutResult:
        """Perform steps 3 and 4 for a flushed cut. A result without an error confirms it."""
        if self._source is None:
            return CutResult(error="the tierer has restarted", needs_open=True)
        try:
            async with self._lock:
                return await self._write(cut)
        except (TierdError, OSError) as error:
            is_paused = self._context.paused is not None
            return CutResult(error=error_text(error), awaits_bucket=is_unavailability(error), is_paused=is_paused)

    async def _write(self, cut: Cut) -> CutResult:
        previous = self._keeper.newest
        require_writable(self._context)
        admitted = await self._admission.admit(cut)
        table = self._table.apply(cut, self._context.claim.epoch, admitted.names, admitted.left_out)
        table = table.prune(self.keeps_row)
        state = table.build_state(cut)
        sections = await self._collect_sections(cut, state)
        content = ObjectContent(
            position=WalPosition(self._context.claim.epoch, cut.sequence),
            previous=None if previous.position == WAL_START else previous.position,
            cut_ms=cut.cut_ms,
            state=state,
            partitions=[update for update in cut.partitions if update.ranges and update.part not in admitted.left_out],
            sections={section.name: section.data for section in sections},
        )

        has_batches = bool(content.partitions)
        has_changed_section = any(section.is_change for section in sections)
        needs_object = cut.is_forced or has_batches or has_changed_section or state != previous.state
        if needs_object:
            await self._upload(content)
        self._table = table

        # A cut without an object needs the check too, because its records may be in an earlier, unchecked one.
        if cut.needs_claim_check:
            await self._require_not_fenced()
        if cut.needs_record and not self._keeper.is_current:
            await self._keeper.save()

        position = content.position if needs_object else None
        for provider in self.providers:
            provider.on_confirmed(position)
        return CutResult(position=position, left_out=tuple(admitted.left_out))

    async def _collect_sections(self, cut: Cut, state: State) -> list[WalSection]:
        by_name = {section.name: section for section in cut.sections}
        for provider in self.providers:
            for section in await provider.build_sections(cut, state):
                by_name[section.name] = section
        return list(by_name.values())

    async def _upload(self, content: ObjectContent) -> None:
        context = self._context
        if self._keeper.record is None:
            await self._keeper.save()
        try:
            size_bytes = await context.blocking(partial(self._uploader.upload, content))
        except UnreadableRange:  # A local file is at fault, and no object can arrive.
            await self._admission.find_unreadable(content.partitions)
            raise
        except BaseException:
            self.last_failed_ms = context.now_ms()
            raise
        self._keeper.newest = WalEnd(content.position, content.cut_ms, content.state)
        self._written_ms = context.clock.monotonic_ms()
        self.on_written(content.position, size_bytes)

    async def _require_not_fenced(self) -> None:
        """Step 4. Raise RemoteUnavailable unless a listing that begins during this call shows no later claim."""
        if not await self._context.ownership.verify(max_age_ms=0):
            raise RemoteUnavailable(self._context.claim_status.why_not_owned)

    # --- moving records out of earlier objects -----------------------------------------------------------------------
    def log_again(self, parts: Iterable[PartitionId]) -> None:
        """Have the records of *parts* that are in no segment written to new objects, unless that has begun.

        When a partition has caught up, its `since` rises, and it no longer needs the earlier objects.
        """
        if self._source is None:
            self._repeat_after_open.update(dict.fromkeys(parts))
            return
        if selected := tuple(parts):
            self._source.log_again(selected)

    async def barrier(self) -> WalPosition:
        """Wait for the cut in progress, and return the position of the next cut. Raise RemoteUnavailable.

        Only objects below that position can have records that were erased before this call. The next cut writes an
        object with complete sections, even if nothing has changed. Each `since` that rises from now on is at least
        this position.
        """
        try:
            async with asyncio.timeout(_OPEN_TIMEOUT_S):
                await self._opened.wait()
        except TimeoutError:
            raise RemoteUnavailable("the WAL is not open yet; check that the bucket is reachable") from None
        assert self._source is not None
        sequence = await self._source.set_barrier()
        async with self._lock:
            return WalPosition(self._context.claim.epoch, sequence)

    # --- the WAL record ----------------------------------------------------------------------------------------------
    async def update_record(self) -> None:
        """Note the newest object in the WAL record if that is due. A periodic job, so that no cut waits for it."""
        context = self._context
        now_ms = context.clock.monotonic_ms()
        interval_ms = context.options.remote.wal_interval_ms or 0
        is_idle = now_ms - self._written_ms >= _IDLE_INTERVALS * interval_ms
        is_due = is_idle or now_ms - self._recorded_ms >= _RECORD_INTERVAL_MS
        if is_due and context.held and not self._keeper.is_current:
            await self._keeper.save()
            self._recorded_ms = now_ms


# --- Decides which partitions of a cut can be logged now, and first writes the metadata that a recovery of them needs.
# A partition that is left out does not fail the cut. Its `logged_end` stays, nothing more is acknowledged for it as
# being in the bucket, and the broker offers it again. It is left out if:
#
# - its topic is deleted, or the topic's file could not be written to the bucket,
# - an erasure has passed the log start offset of the cut, whose batches may therefore include erased records,
# - its local files cannot be read, or
# - it passes a gap in the local log, or an empty segment, that the partition's head in the bucket does not describe
#   yet. Readers would take these offsets for damage to the WAL.
@dataclass(frozen=True, slots=True)
class Admitted:
    names: dict[Uuid, str]
    """The live topics of the cut whose topic file is in the bucket."""
    left_out: set[PartitionId]


class CutAdmission:
    """Event loop thread only."""

    def __init__(self, context: TiererContext, publisher: MetadataPublisher) -> None:
        self._context = context
        self._publisher = publisher
        self._unreadable: dict[PartitionId, str] = {}
        """The ranges of these partitions are checked before an upload. The others are read only once."""

    async def admit(self, cut: Cut) -> Admitted:
        """Raise RemoteUnavailable."""
        names = await self._publish_topics(cut)
        left_out = await self._select_unreadable(cut.partitions)
        for partition in cut.partitions:
            part = partition.part
            is_being_erased = partition.log_start < self._context.catalog.erased.of(part)
            if part.topic_id not in names or is_being_erased:
                left_out.add(part)
            elif partition.passes_gap or partition.skips_uploaded:
                publish = self._publish_gaps if partition.passes_gap else self._publish_empty_segment
                if not await publish(partition):
                    left_out.add(part)
        return Admitted(names, left_out)

    async def _publish_topics(self, cut: Cut) -> dict[Uuid, str]:
        """Write the changed topic files, and return the names of the cut's live topics that have one."""
        topic_ids = dict.fromkeys(partition.part.topic_id for partition in cut.partitions)
        topics = [found[0] for found in map(self._context.catalog.topic, topic_ids) if found is not None]
        refused = await self._publisher.write_topics()
        live = (topic for topic in topics if topic.deleted_ms is None and topic.topic_id not in refused)
        return {topic.topic_id: topic.topic for topic in live}

    async def find_unreadable(self, partitions: Sequence[PartitionUpdate]) -> None:
        """Read *partitions* after a failed upload, so that the next one can leave out all that are still unreadable."""
        self._unreadable.update(await asyncio.to_thread(_find_read_errors, partitions))

    async def _select_unreadable(self, partitions: Sequence[PartitionUpdate]) -> set[PartitionId]:
        """Report and return the partitions that the broker could not read, or that are still unreadable here."""
        if self._unreadable:
            suspects = [partition for partition in partitions if partition.part in self._unreadable]
            self._unreadable = await asyncio.to_thread(_find_read_errors, suspects)
        errors = self._unreadable | {partition.part: partition.error for partition in partitions if partition.error}
        unreadable = set(errors)
        for deleted in (partition.part for partition in partitions if partition.is_deleted):
            del errors[deleted]
        self._context.failures.retain(Operation.WAL, errors)
        for part, error in errors.items():
            self._context.partition_failed(Operation.WAL, TierdError(error), part)
        return unreadable

    async def _publish_gaps(self, partition: PartitionUpdate) -> bool:
        """Record which missing offsets are lost or purged, and return whether that has succeeded.

        A new gap does not make the head dirty until the uploads reach it, so a clean head is written too.
        """
        view = self._context.views.get(partition.part)
        if view is None or any(start < partition.logged_end for start, _ in self._context.purges.list_in(view)):
            return False
        if not await self._context.ownership.verify(COMMIT_WITHIN_MS):
            return False
        return await self._publisher.write_heads([partition.part])

    async def _publish_empty_segment(self, partition: PartitionUpdate) -> bool:
        """Return whether the bucket shows the uploaded end. An empty segment has no objects; only the head has it."""
        last = self._context.catalog.last(partition.part)
        return last is None or bool(last.remote.size_bytes) or await self._publisher.ensure_head_current(partition.part)


def _find_read_errors(partitions: Sequence[PartitionUpdate]) -> dict[PartitionId, str]:
    return {partition.part: error for partition in partitions if (error := find_read_error(partition.ranges))}


# --- Finds the offsets after which a new run, or a restarted tierer, may continue the write-ahead log. Blocking.
# A new state repeats the promise of the previous one: that the objects from `since` on have the partition. If one of
# them is missing, that would be false. The partition then gets no offset here, and the broker logs it again from the
# end of its segments.
def list_logged_ends(store: ObjectStore, tail: WalTail) -> dict[PartitionId, LoggedEnd]:
    """Return the ends of the partitions whose objects are all there. Raise RemoteUnavailable."""
    missing = _find_last_missing(store, tail)
    return {
        part: LoggedEnd(row.logged_end, row.leader_epoch)
        for part, row in tail.state.items()
        if missing is None or missing < row.since
    }


def list_inherited_rows(tail: WalTail, claims: Sequence[OwnerClaim]) -> dict[PartitionId, PartitionState]:
    """Return the rows with which the next state begins.

    A log that a later run has begun at offset 0, as after a promotion's cut, is in no cut until it has a record. Its
    old row would pass for one of that run, and promise the records that the run has superseded.
    """
    later = LaterRuns(claims, tail.state_position.epoch)
    return {part: row for part, row in tail.state.items() if later.find_first_append(part) > 0}


def _find_last_missing(store: ObjectStore, tail: WalTail) -> WalPosition | None:
    """Follow the chain of objects back to `first`, and return the position at which it breaks, or None.

    A hole in the sequence numbers may be a failed upload, so the header after it is asked for its predecessor.
    """
    first = WAL_START if tail.record is None else tail.record.first
    position = tail.state_position
    while position != WAL_START and position >= first:
        if position not in tail.objects:
            return position
        previous = WalPosition(position.epoch, position.sequence - 1)
        if previous not in tail.objects:
            try:
                previous = read_preamble(store, tail.objects[position], position).header.previous or WAL_START
            except NotFound, CorruptFile:
                return position
        if previous >= position:
            return position
        position = previous
    return None
