"""What a record reader yields: blocks of records, and the offset ranges that it cannot read."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING

from tierd.base.errors import Archived, ArchiveIncomplete, CorruptFile, TierdError
from tierd.remote.errors import KeyMissing, NotFound, RequestRefused
from tierd.storage.format.record_columns import RecordColumns

if TYPE_CHECKING:
    from tierd.archive.records.batch_builder import PreparedBatch


UNREADABLE = (CorruptFile, KeyMissing, NotFound, RequestRefused)
"""The errors that concern one segment. Any other error, such as an outage, ends the read."""
Formatter = Callable[[int, RecordColumns], bytes]
"""Formats records of a partition. It must be pure, because the decoding threads call it ahead of the consumer."""


@dataclass(frozen=True, slots=True)
class RecordBlock:
    """Consecutive selected records of one partition, typically about 1 MiB. It may have none."""

    partition: int
    records: RecordColumns
    next_offset: int
    """Where to resume: every selected record below this offset has been yielded, or reported as missing."""
    prepared: tuple[RecordColumns, Formatter, bytes] | None = field(default=None, compare=False, repr=False)
    """Records that a decoding thread has formatted, its formatter, and the result."""
    batches: Iterable[PreparedBatch] = field(default=(), compare=False, repr=False)
    """The same records, if the read has `BatchRules`. Iterate only once."""

    def format(self, formatter: Formatter) -> bytes:
        if self.prepared is not None and self.prepared[0] is self.records and self.prepared[1] == formatter:
            return self.prepared[2]
        return formatter(self.partition, self.records)


class MissingCause(StrEnum):
    """Why records cannot be read. The values appear in JSON output."""

    GAP = "gap"
    CORRUPT = "corrupt"
    KEY_MISSING = "key_missing"
    GLACIER = "glacier"
    REFUSED = "refused"
    DELETED = "deleted"
    TRANSACTION_UNKNOWN = "transaction_unknown"


@dataclass(frozen=True, slots=True)
class MissingRecords:
    """Offsets [start, stop) of a partition that may have selected records, but cannot be read."""

    topic: str
    partition: int
    start: int
    stop: int | None
    """None if the end of the partition is unknown."""
    cause: MissingCause
    detail: str
    """It follows "offset 5" or "offsets 5 to 9", so it must not refer to them with a pronoun."""
    is_accepted: bool = False
    """Whether their loss has been accepted, so that no later read is expected to return them."""

    @property
    def may_be_damage(self) -> bool:
        """Whether deleted or overwritten objects can be the cause."""
        return not self.is_accepted and self.cause in (
            MissingCause.GAP,
            MissingCause.CORRUPT,
            MissingCause.TRANSACTION_UNKNOWN,
        )

    def __str__(self) -> str:
        if self.stop is None:
            offsets = f"offsets from {self.start} on"
        else:
            offsets = (
                f"offset {self.start}" if self.stop == self.start + 1 else f"offsets {self.start} to {self.stop - 1}"
            )
        return f"{self.topic}-{self.partition}: cannot read {offsets}: {self.detail}"


Event = RecordBlock | MissingRecords


class MissingRecordsError(ArchiveIncomplete):
    """Some of the selected records cannot be read. `missing` has their partition, offsets and the cause."""

    def __init__(self, missing: MissingRecords) -> None:
        super().__init__(str(missing))
        self.missing = missing


def end_with_error[T](items: Iterator[T]) -> Iterator[T | TierdError]:
    """Yield an error as the last item, so that a caller that reads ahead can raise it after the preceding items."""
    try:
        yield from items
    except TierdError as error:
        yield error


def explain(error: TierdError) -> tuple[MissingCause, str]:
    """Return the cause for one of the UNREADABLE errors, and its message with the remedy.

    Raises *error* if it concerns the server and not the segment.
    """
    if isinstance(error, RequestRefused) and error.is_server_wide:
        raise error
    if isinstance(error, KeyMissing):
        return MissingCause.KEY_MISSING, str(error)
    if isinstance(error, Archived):
        return MissingCause.GLACIER, str(error)  # it has the remedy
    if isinstance(error, NotFound):
        return MissingCause.GAP, f"{error}; it was deleted after the bucket was listed"
    if isinstance(error, RequestRefused):
        return MissingCause.REFUSED, str(error)
    return MissingCause.CORRUPT, f"{error}; `tierd verify --deep` checks the whole archive"
