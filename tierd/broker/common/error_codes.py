"""Maps storage exceptions to Kafka error codes (see "Append" in storage/ENGINE.md)."""

from tierd.base.errors import CorruptFile, DiskFull, TierdError, WorkerGone
from tierd.protocol.codes import ErrorCode
from tierd.protocol.produce import PartitionProduced, RecordError
from tierd.storage.errors import (
    BatchTooLarge,
    CoordinatorFenced,
    CorruptBatch,
    DuplicateSequence,
    InTransaction,
    InvalidRecord,
    InvalidTimestamp,
    OutOfOrderSequence,
    ProducerFenced,
    ReadFailed,
    ReadOnly,
    RepairInProgress,
    StorageFailed,
    TransactionRefused,
)

_CODES: dict[type[Exception], ErrorCode] = {
    CorruptBatch: ErrorCode.CORRUPT_MESSAGE,
    BatchTooLarge: ErrorCode.MESSAGE_TOO_LARGE,
    DuplicateSequence: ErrorCode.DUPLICATE_SEQUENCE_NUMBER,
    OutOfOrderSequence: ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER,
    ProducerFenced: ErrorCode.INVALID_PRODUCER_EPOCH,
    InvalidRecord: ErrorCode.INVALID_RECORD,
    InvalidTimestamp: ErrorCode.INVALID_TIMESTAMP,
    TransactionRefused: ErrorCode.INVALID_TXN_STATE,
    InTransaction: ErrorCode.INVALID_TXN_STATE,
    ReadOnly: ErrorCode.POLICY_VIOLATION,
    CoordinatorFenced: ErrorCode.TRANSACTION_COORDINATOR_FENCED,
    DiskFull: ErrorCode.KAFKA_STORAGE_ERROR,
    WorkerGone: ErrorCode.KAFKA_STORAGE_ERROR,
    RepairInProgress: ErrorCode.KAFKA_STORAGE_ERROR,
    StorageFailed: ErrorCode.KAFKA_STORAGE_ERROR,
    ReadFailed: ErrorCode.KAFKA_STORAGE_ERROR,
    CorruptFile: ErrorCode.KAFKA_STORAGE_ERROR,
    OSError: ErrorCode.KAFKA_STORAGE_ERROR,
}
_LOG_START_UNKNOWN = (CorruptBatch, BatchTooLarge, DiskFull, StorageFailed, CorruptFile)
"""For these errors Kafka reports log start offset -1, because it rejects the batch before reading the partition."""
_MAX_ERRORS_SHOWN = 3


def error_code_for(error: TierdError | OSError) -> ErrorCode:
    """Return the code of the error's class or of its nearest base class."""
    return next((_CODES[kind] for kind in type(error).__mro__ if kind in _CODES), ErrorCode.UNKNOWN_SERVER_ERROR)


def produce_error_row(partition: int, error: TierdError, log_start: int) -> PartitionProduced:
    """Return the Produce response entry for a partition whose append failed."""
    errors = [RecordError(bad.batch_index, bad.message) for bad in getattr(error, "record_errors", ())]
    return PartitionProduced(
        partition,
        error_code_for(error),
        log_start=None if isinstance(error, _LOG_START_UNKNOWN) else log_start,
        record_errors=errors,
        message=_summary(errors) if errors and isinstance(error, InvalidRecord) else str(error),
    )


def _summary(errors: list[RecordError]) -> str:
    shown = ", ".join(
        f"RecordError(batchIndex={bad.index}, message='{bad.message}')" for bad in errors[:_MAX_ERRORS_SHOWN]
    )
    return (
        f"One or more records have been rejected due to {len(errors)} record errors in total, and only showing "
        f"the first three errors at most: [{shown}]"
    )
