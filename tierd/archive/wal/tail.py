"""Finds the objects of the write-ahead log that count, and the state at its end. Blocking; downloads no batches."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.errors import NotFound
from tierd.remote.metadata.claims import OwnerClaim
from tierd.remote.metadata.corrupt_read_retry import retry_if_corrupt
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.object_keys import WAL_START, WalKey, WalPosition
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket
from tierd.remote.wal.preamble import Preamble, read_preamble
from tierd.remote.wal.record import WAL_RECORD, WalRecord
from tierd.remote.wal.tables import PartitionState


@dataclass(frozen=True, slots=True, kw_only=True)
class WalTail:
    record: WalRecord | None = None
    objects: Mapping[WalPosition, ObjectInfo] = field(default_factory=dict)
    """The listed objects that are not void, in order. Those before the record's `first` are included."""
    last: WalPosition = WAL_START
    """The last position that the listing, the record or a claim names."""
    state: Mapping[PartitionId, PartitionState] = field(default_factory=dict)
    """The newest readable state. It does not reflect later claims, deletions or erasures."""
    state_position: WalPosition = WAL_START
    cut_ms: int | None = None
    """The time of `state`."""
    preamble: Preamble | None = None
    """That of the object at `state_position`, unless only the record has the state."""
    errors: tuple[CorruptFile, ...] = ()
    """The errors of the record, and of the objects that were read for the state."""
    is_continued: bool = False
    """Whether a run after `last` has decided where the logs continue."""

    @property
    def has_unknown_end(self) -> bool:
        return self.state_position < self.last and not self.is_continued


def read_wal_tail(bucket: Bucket, claims: Sequence[OwnerClaim]) -> WalTail:
    """*claims* are those of the bucket, in order. Raise RemoteUnavailable or NewerFormat."""
    tail = _read_record(bucket, claims)  # first, so that a running daemon cannot make it later than the listing
    listed = list_wal_objects(bucket)
    objects = {position: info for position, info in listed.items() if not is_void(position, claims)}
    runs = [claim for claim in claims if claim.wal_last is not None]
    last = max([tail.last, *objects, *(run.wal_last or WAL_START for run in runs)])
    has_disappeared = runs and runs[-1].writes_wal and tail.record is None and not objects
    if has_disappeared:  # the record precedes such a claim, so the run's objects may be gone too
        last = WalPosition(runs[-1].epoch, 1)
    is_continued = any(run.topics and run.epoch > last.epoch for run in runs)
    tail = replace(tail, objects=objects, last=last, is_continued=is_continued)
    for position, info in reversed(objects.items()):
        if position < tail.state_position:
            break
        try:
            preamble = read_preamble(bucket.store, info, position)
            state = preamble.parse_state()
        except NotFound:
            continue
        except NewerFormat:
            raise
        except CorruptFile as error:
            tail = replace(tail, errors=(*tail.errors, error))
        else:
            return replace(tail, state=state, state_position=position, cut_ms=preamble.header.cut_ms, preamble=preamble)
    return tail


def list_wal_objects(bucket: Bucket, after: WalPosition | None = None) -> dict[WalPosition, ObjectInfo]:
    """Return the objects in order, including void ones."""
    keys = bucket.keys
    listing = bucket.store.list(keys.wal_folder, start_after=None if after is None else keys.wal_object(after))
    return {key.position: info for info in listing if isinstance(key := keys.parse(info.key), WalKey)}


def is_void(position: WalPosition, claims: Sequence[OwnerClaim]) -> bool:
    """Return whether the object has arrived after the next run listed the WAL."""
    found = None
    for claim in reversed(claims):
        if claim.epoch <= position.epoch:
            break
        found = claim.wal_last or found
    return found is not None and position > found


def _read_record(bucket: Bucket, claims: Sequence[OwnerClaim]) -> WalTail:
    key = bucket.keys.wal_record

    def read() -> WalTail:
        record, _ = WAL_RECORD.get(bucket.store, key)
        if is_void(record.last, claims):
            return WalTail(record=record)
        state = record.parse_state(key)
        return WalTail(record=record, last=record.last, state=state, state_position=record.last, cut_ms=record.cut_ms)

    try:
        return retry_if_corrupt(read)
    except NotFound:
        return WalTail()
    except NewerFormat:
        raise
    except CorruptFile as error:
        return WalTail(errors=(error,))
