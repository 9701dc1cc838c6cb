"""The errors of appends and reads. ENGINE.md, "Append", lists which batch causes which; DiskFull is in `base`."""

from dataclasses import dataclass

from tierd.base.errors import CorruptFile, TierdError


@dataclass(frozen=True, slots=True)
class RecordError:
    """Why one record of a rejected batch is invalid."""

    batch_index: int
    """The zero-based index of the record in its batch."""
    message: str


class UnknownFormat(CorruptFile):
    """A well-framed batch has a message format that this version does not know. It must never be repaired."""

    def __init__(self, where: str, position: int, magic: int) -> None:
        super().__init__(
            where,
            position,
            f"unknown message format v{magic} (magic {magic}); this version of tierd reads v0, v1 and v2",
        )
        self.magic = magic


class RepairInProgress(TierdError):
    """A background thread is repairing the requested segment. Retry when it has finished."""


class AppendRefused(TierdError):
    """The base class of errors caused by the producer. Nothing was written."""


class CorruptBatch(AppendRefused):
    """The CRC does not match or the magic is unknown. The producer may retry."""


class InvalidRecord(AppendRefused):
    """The batch violates a validation rule. Retrying does not help."""

    def __init__(self, message: str, record_errors: tuple[RecordError, ...] = ()) -> None:
        super().__init__(message)
        self.message = message
        self.record_errors = record_errors


class UnsupportedCodec(InvalidRecord):
    """The attributes specify an unknown compression codec."""


class InvalidTimestamp(AppendRefused):
    """A record's timestamp violates message.timestamp.before.max.ms or message.timestamp.after.max.ms."""

    def __init__(self, message: str, record_errors: tuple[RecordError, ...]) -> None:
        super().__init__(message)
        self.message = message
        self.record_errors = record_errors


class BatchTooLarge(AppendRefused):
    """The batch exceeds max.message.bytes."""


class OutOfOrderSequence(AppendRefused):
    """The producer's sequence numbers have a gap or overlap, or repeat a batch too old to be recognized."""


class DuplicateSequence(OutOfOrderSequence):
    """The batch is in the log, but a recovery has lost its offset. Producers treat this as an acknowledgment."""


class ProducerFenced(AppendRefused):
    """The same producer id has already written with a newer epoch."""


class TransactionRefused(AppendRefused):
    """The batch is transactional, but no transaction of its producer includes this partition."""


class InTransaction(AppendRefused):
    """The batch is not transactional, but its producer has a transaction open in this partition."""


class CoordinatorFenced(AppendRefused):
    """A transaction marker has an older coordinator epoch than one already in the log."""


class UnsupportedBatch(AppendRefused):
    """A mirror cannot store a batch of its source. Fetching it again does not help."""


class ReadOnly(AppendRefused):
    """The log does not accept appends."""


class OffsetOutOfRange(TierdError):
    """The offset is outside the local log's range [start, end)."""

    def __init__(self, offset: int, start: int, end: int) -> None:
        super().__init__(f"offset {offset} is not in the local log, which holds [{start}, {end})")
        self.offset = offset
        self.start = start
        self.end = end


class StorageFailed(TierdError):
    """A write or flush left the files in an unknown state. The log rejects appends until a restart."""


class ReadFailed(TierdError):
    """A Kafka broker's files cannot be read. This does not indicate a failure of tierd's own disks."""


class FlushDeferred(TierdError):
    """A file could not be opened for fsync because of the open file limit. Retrying is safe."""


class EpochRefused(TierdError):
    """The new leader epoch is older than the latest one in the log."""


class OffsetsSkipped(TierdError):
    """A fetched response lacks offsets that compaction has removed, and the caller has not allowed that."""


class MarkerInDoubt(OffsetsSkipped):
    """The removed offsets may have held the marker of a committed transaction, which may also continue after them."""
