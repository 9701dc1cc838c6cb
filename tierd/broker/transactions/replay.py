"""Rebuilds transaction metadata by replaying a partition of `__transaction_state`. Does no I/O; runs in a thread."""

from collections.abc import Iterator

from tierd.base.errors import CorruptFile
from tierd.broker.damage import iter_checked_records
from tierd.broker.transactions.codec import decode_key, decode_transaction
from tierd.broker.transactions.model import TransactionMetadata
from tierd.storage.records import Record


class TransactionReplay:
    """Call `feed` with complete batches in log order. `transactions` then holds the current state by id."""

    def __init__(self, where: str) -> None:
        self.where = where
        self.transactions: dict[str, TransactionMetadata] = {}
        self.damaged: dict[str, str] = {}
        """The error for each id whose latest record cannot be decoded. Its older records are not a safe substitute."""
        self._key_errors: list[str] = []

    @property
    def errors(self) -> Iterator[str]:
        """One message for each record that could not be decoded."""
        yield from self._key_errors
        for transactional_id, problem in self.damaged.items():
            yield f"{problem}; only transactional id {transactional_id!r} is unavailable"

    def feed(self, chunk: bytes | memoryview) -> None:
        """Apply the batches in *chunk*. Raise an error if a batch is corrupt."""
        for header, record in iter_checked_records(chunk, self.where):
            if not header.control and record.key is not None:
                self._apply_record(record, bytes(record.key))

    def _apply_record(self, record: Record, raw_key: bytes) -> None:
        try:
            key = decode_key(raw_key, self.where)
        except CorruptFile as error:
            self._key_errors.append(f"offset {record.offset}: {error.reason}; the record is skipped")
            return
        if key is None:
            return
        self.transactions.pop(key, None)
        self.damaged.pop(key, None)
        if record.value is None:
            return
        try:
            self.transactions[key] = decode_transaction(record.value, self.where)
        except CorruptFile as error:
            self.damaged[key] = f"offset {record.offset}: {error.reason}"
