"""Finds the valid objects of the write-ahead log (WAL), and the state at its end. Blocking; downloads no batches.

`tiering/wal/writer.py` explains the whole rule and its terms. Two mistakes must not happen here.

The first is to use an object that a fenced run has uploaded too late. Its successor has not seen it, and may have
assigned the same offsets to other records. Each run therefore stores the last position that it has found in its claim,
as `wal_last`. Later objects of earlier epochs are *void*, and are ignored. If the claim of epoch 5 has `wal_last`
(3, 40), then object (3, 41) is void. None of its records was acknowledged as being in the bucket, because the claim
check after its upload finds the successor's fence.

The second is to take an earlier object for the end because the newest is lost. So the end, `last`, is the highest
position that any of three sources names: the listing, the WAL record, and the claims. The state comes from the newest
object in which it is readable, or from the record if that has a later one. If the state is from before `last`, the end
is *unknown*, and a recovery must report that, unless a later run has already decided where the logs continue.
"""

import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.errors import AccessRefused, NotFound, RequestTimedOut
from tierd.remote.format.claims import OwnerClaim, list_claimed_epochs, read_claim
from tierd.remote.format.documents import NewerFormat, retry_if_corrupt
from tierd.remote.format.node_reports import find_stored_ms, read_stored_document
from tierd.remote.format.wal.objects import WAL_RECORD, Preamble, TimeBounds, WalRecord, read_preamble
from tierd.remote.format.wal.tables import PartitionState
from tierd.remote.object_keys import WAL_START, WalKey, WalPosition, WalRecordKey
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class WalTail:
    record: WalRecord | None = None
    """None if it is missing or corrupt."""
    objects: Mapping[WalPosition, ObjectInfo] = field(default_factory=dict)
    """The listed objects that are not void, in order. Those before the record's `first` are included."""
    last: WalPosition = WAL_START
    """The last position that the listing, the record or a claim names."""
    state: Mapping[PartitionId, PartitionState] = field(default_factory=dict)
    """The newest readable state. It does not reflect later claims, deletions or erasures."""
    state_position: WalPosition = WAL_START
    time_bounds: TimeBounds = field(default_factory=dict)
    """Those of the object that has `state`."""
    cut_ms: int | None = None
    """The time of `state`, on the writer's clock."""
    stored_ms: int | None = None
    """When the bucket stored the object that has `state`."""
    preamble: Preamble | None = None
    """That of the object at `state_position`, unless only the record has the state."""
    errors: tuple[CorruptFile, ...] = ()
    """The errors of the record, and of the objects that were read for the state."""
    is_continued: bool = False
    """Whether a run after `last` has decided where the logs continue."""

    @property
    def has_unknown_end(self) -> bool:
        """Whether any partition may have had more records than `state` shows."""
        return self.state_position < self.last and not self.is_continued

    @property
    def lacks_last_sections(self) -> bool:
        """Whether the newest object is lost before its release. The record has its state, but not its sections."""
        is_released = self.record is not None and self.record.first > self.last
        return self.last != WAL_START and not is_released and (self.preamble is None or self.has_unknown_end)


def read_wal_tail(bucket: Bucket, claims: Sequence[OwnerClaim]) -> WalTail:
    """Read where the write-ahead log ends, and its newest state.

    *claims* are those of the bucket, in order. Raise RemoteUnavailable or NewerFormat.
    """
    # The record is read first, so that a running daemon cannot make it name an object that the listing has missed.
    from_record = _read_record(bucket, claims)
    listed = list_wal_objects(bucket)
    objects = {position: info for position, info in listed.items() if not is_void(position, claims)}
    runs = [claim for claim in claims if claim.wal_last is not None]  # Fences and release 0.2.0 have none.
    last = _find_last_position(from_record, objects, runs)
    is_continued = any(run.topics and run.epoch > last.epoch for run in runs)
    tail = replace(from_record, objects=objects, last=last, is_continued=is_continued)
    return _read_newest_state(bucket, tail)


def read_first_needed(bucket: Bucket) -> WalPosition:
    """Return the position before which the objects are released. Raise RemoteUnavailable or NewerFormat."""
    record = _read_record(bucket, ()).record
    return WAL_START if record is None else record.first


def _find_last_position(
    from_record: WalTail, objects: Collection[WalPosition], runs: Sequence[OwnerClaim]
) -> WalPosition:
    is_wal_absent = from_record.record is None and not objects
    if is_wal_absent and runs and runs[-1].writes_wal:
        # The record is created before such a claim. Whatever has removed it may have removed the run's objects too.
        return WalPosition(runs[-1].epoch, 1)
    found_by_runs = [run.wal_last or WAL_START for run in runs]
    return max([from_record.last, *objects, *found_by_runs])


def _read_newest_state(bucket: Bucket, tail: WalTail) -> WalTail:
    """Return *tail* with the state of its newest readable object, unless the record has supplied a later one."""
    for position, info in reversed(list(tail.objects.items())):
        if position < tail.state_position:
            break
        try:
            preamble = read_preamble(bucket.store, info, position)
            state, time_bounds = preamble.parse_state(), preamble.parse_time_bounds()
        except NotFound:
            continue
        except NewerFormat:
            raise
        except CorruptFile as error:
            tail = replace(tail, errors=(*tail.errors, error))
        else:
            return replace(
                tail,
                state=state,
                time_bounds=time_bounds,
                state_position=position,
                cut_ms=preamble.header.cut_ms,
                stored_ms=find_stored_ms(bucket.store, info),
                preamble=preamble,
            )
    return tail


def list_wal_objects(bucket: Bucket, after: WalPosition | None = None) -> dict[WalPosition, ObjectInfo]:
    """Return the objects in order, including void ones."""
    keys = bucket.keys
    listing = list_wal_keys(bucket, keys.wal_folder, None if after is None else keys.wal_object(after))
    return {key.position: info for info in listing if isinstance(key := keys.parse(info.key), WalKey)}


def is_void(position: WalPosition, claims: Sequence[OwnerClaim]) -> bool:
    """Return whether the object has arrived after the next run listed the WAL. *claims* are in order."""
    found_by_next_run = None
    for claim in reversed(claims):
        if claim.epoch <= position.epoch:
            break
        if claim.wal_last is not None:
            found_by_next_run = claim.wal_last
    return found_by_next_run is not None and position > found_by_next_run


def _read_record(bucket: Bucket, claims: Sequence[OwnerClaim]) -> WalTail:
    """Return the tail as far as the WAL record knows it. The state of a void object is not used."""
    key = bucket.keys.wal_record

    def read() -> WalTail:
        stored = read_stored_document(bucket.store, key, WAL_RECORD.parse)
        record = stored.content
        if is_void(record.last, claims):
            return WalTail(record=record)
        return WalTail(
            record=record,
            last=record.last,
            state=record.parse_state(key),
            state_position=record.last,
            cut_ms=record.cut_ms,
            stored_ms=stored.stored_ms,
        )

    try:
        return retry_if_corrupt(read)
    except NotFound:
        return WalTail()
    except NewerFormat:
        raise
    except CorruptFile as error:
        return WalTail(errors=(error,))


# --- Tells whether a bucket has a write-ahead log (WAL), or should have one. Blocking.
# Most buckets have none, so this takes few requests and does not import the WAL's formats. An empty listing alone is
# not enough: if a claim shows that a run has written or found a WAL, its absence is a loss that a reader must report.
def has_wal(bucket: Bucket) -> bool:
    """Return whether the bucket has a WAL or should have one.

    If a policy denies access, and nothing that is readable names a WAL, only warn.
    """
    denial = None
    for check in (has_wal_keys, _is_wal_claimed):
        try:
            if check(bucket):
                return True
        except AccessRefused as error:
            if not error.denied:
                raise
            denial = error
    if denial is not None:
        log.warning("cannot tell whether the bucket has newer records in a write-ahead log: %s", denial)
    return False


def has_wal_keys(bucket: Bucket) -> bool:
    """Look for the WAL record and the objects with one request. Raise RemoteUnavailable."""
    listed = list_wal_keys(bucket, bucket.keys.wal_folder.removesuffix("/"))
    return any(isinstance(bucket.keys.parse(info.key), WalKey | WalRecordKey) for info in listed)


def list_wal_keys(bucket: Bucket, prefix: str, start_after: str | None = None) -> Iterator[ObjectInfo]:
    """List a *prefix* that includes the WAL's folder. Raise RemoteUnavailable."""
    try:
        yield from bucket.store.list(prefix, start_after=start_after)
    except RequestTimedOut as error:
        raise RequestTimedOut(
            f"{error}; if other requests work, the WAL's delete markers may slow down this listing: raise "
            "remote.request.timeout.ms, and remove them (docs/bucket/protection.md)"
        ) from error


def expects_wal(claims: Sequence[OwnerClaim]) -> bool:
    """Return whether the run of any of *claims* writes a WAL, or has found objects of one."""
    return any(claim.writes_wal or claim.wal_last not in (None, WAL_START) for claim in claims)


def read_last_run(bucket: Bucket) -> list[OwnerClaim]:
    """Return the newest claim that is not a fence, if there is one. Raise RemoteUnavailable or NewerFormat."""
    for epoch in reversed(list_claimed_epochs(bucket.store, bucket.keys)):
        claim = read_intact_claim(bucket, epoch)
        if claim is not None and not claim.is_fence:
            return [claim]
    return []


def read_intact_claim(bucket: Bucket, epoch: int) -> OwnerClaim | None:
    """A corrupt claim is skipped, as it is for segments. The scan of the bucket reports it."""
    try:
        return retry_if_corrupt(lambda: read_claim(bucket.store, bucket.keys, epoch))
    except NewerFormat:
        raise
    except CorruptFile:
        return None


def _is_wal_claimed(bucket: Bucket) -> bool:
    return expects_wal(read_last_run(bucket))
