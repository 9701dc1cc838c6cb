"""Removes the stored records from a fetched batch that begins below the log end, as one that the source has merged."""

import os
from contextlib import suppress

from tierd.base.errors import CorruptFile
from tierd.mirror.partition import MirroredPartition
from tierd.mirror.record_match import DecodedBatch, Match, decode_batch, is_from_other_leader, match_records
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.format.batch_rewrite import rebuild_from_offset

_OFFSET_BYTES = 8


def trim_overlap(partition: MirroredPartition, records: memoryview) -> memoryview:
    """Return *records* without a batch that spans the log end. Raise TierdError or OSError.

    A batch that is invalid, or contradicts the stored records, stays unchanged, so that the append refuses it.
    """
    end = partition.local.log.log_end
    if not records or int.from_bytes(records[:_OFFSET_BYTES]) >= end:
        return records
    with suppress(CorruptFile):
        for position, header in iter_batches(records):
            if header.base_offset >= end or header.is_legacy:
                break
            if header.next_offset > end:
                batch = decode_batch(records[position:], f"the source's {partition.key}")
                if _contradicts_log(partition, batch):
                    break
                rest = rebuild_from_offset(header, batch.records, end)
                return memoryview(bytearray().join((records[:position], rest, records[position + header.size_bytes :])))
    return records


def _contradicts_log(partition: MirroredPartition, batch: DecodedBatch) -> bool:
    """Without a common record on the disk, the check before the session stands, as it does for any other batch."""
    local_log, match = partition.local.log, Match.UNKNOWN
    readable = range(max(local_log.local_start, local_log.log_start), local_log.high_watermark)
    offset = max((record.offset for record in batch.records if record.offset in readable), default=None)
    if offset is not None:
        found = local_log.read(offset, 1, committed=False)
        try:
            for span in found.spans[:1]:
                header = parse_header(os.pread(span.fd, HEADER_BYTES, span.position))
                stored = decode_batch(os.pread(span.fd, header.size_bytes, span.position), str(partition.local))
                match = match_records(batch, stored)
        finally:
            found.release()
    if match is Match.UNKNOWN:
        return is_from_other_leader(batch.header, partition.tail)
    return match is Match.DIFFERENT
