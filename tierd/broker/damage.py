"""Loads the internal topics on first use, and reports corruption with its offset."""

from collections.abc import Iterator

from typing_extensions import Buffer

from tierd.base.errors import CorruptFile, TierdError
from tierd.storage.batch import BatchHeader, check_crc, iter_batches
from tierd.storage.records import Record, iter_records


class CorruptRecords(CorruptFile):
    """A batch in an internal topic has a wrong CRC or cannot be parsed.

    This stops the whole partition: the batch may contain any key, and skipping it would revive an older record of that
    key. In contrast, an undecodable record in an intact batch (a newer version, for example) stops only the group or
    transaction that its key names, until a later record with the same key replaces it.
    """

    def __init__(self, where: str, offset: int, reason: str) -> None:
        TierdError.__init__(self, f"{where}: offset {offset}: {reason}")
        self.where, self.position, self.reason = where, 0, reason
        self.offset = offset


def iter_checked_records(chunk: Buffer, where: str) -> Iterator[tuple[BatchHeader, Record]]:
    """Yield each record with its batch header. Raise CorruptRecords on reaching a corrupt batch."""
    view = memoryview(chunk)
    offset = 0
    try:
        for position, header in iter_batches(view, where):
            offset = header.base_offset
            batch = view[position : position + header.size_bytes]
            if not check_crc(batch, 0, header.size_bytes):
                raise CorruptRecords(where, offset, "the CRC of the batch does not match")
            for record in iter_records(batch, header, where):
                yield header, record
            offset = header.next_offset
    except CorruptRecords:
        raise
    except CorruptFile as error:
        raise CorruptRecords(where, offset, error.reason) from error
