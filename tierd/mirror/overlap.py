"""Trims a fetched batch that begins below the end of the stored log and continues after it.

This is a part of the rule in continuity.py. A server that rebuilds batches can merge records that the mirror has
fetched with later ones. The log refuses such a batch, so it is rebuilt here without the stored records.

A batch can also span the stored end because the source was truncated and written again. Trimming that one would hide
the truncation. So the records to be removed are first compared with the stored ones, and if they differ, the batch
stays as it is. The append then raises `UnsupportedBatch`, which stops the partition (partition_task.py).
"""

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
    """Return the fetched *records*, with a batch that spans the log end trimmed. Raise TierdError or OSError.

    A batch that is invalid, or contradicts the stored records, stays unchanged, so that the append refuses it.
    """
    if not records:
        return records
    log_end = partition.local.log.log_end
    first_base_offset = int.from_bytes(records[:_OFFSET_BYTES])
    if first_base_offset >= log_end:  # the usual case, which needs no parsing
        return records
    with suppress(CorruptFile):
        for position, header in iter_batches(records):
            if header.base_offset >= log_end or header.is_legacy:
                break
            if header.next_offset <= log_end:  # The append skips a batch that is stored completely.
                continue
            batch = decode_batch(records[position:], f"the source's {partition.key}")
            if _contradicts_log(partition, batch):
                break
            earlier_batches = records[:position]
            trimmed_batch = rebuild_from_offset(header, batch.records, log_end)
            later_batches = records[position + header.size_bytes :]
            return memoryview(bytearray().join((earlier_batches, trimmed_batch, later_batches)))
    return records


def _contradicts_log(partition: MirroredPartition, batch: DecodedBatch) -> bool:
    """Return whether the records on the disk, or else the leader epoch, show that *batch* is of another history.

    If neither shows anything, the continuity check before the fetch session stands, as it does for any other batch.
    """
    match = _match_with_disk(partition, batch)
    if match is Match.UNKNOWN:
        return is_from_other_leader(batch.header, partition.tail)
    return match is Match.DIFFERENT


def _match_with_disk(partition: MirroredPartition, batch: DecodedBatch) -> Match:
    """Compare *batch* with the last stored batch that it has a record of. An append never waits for the bucket."""
    local_log = partition.local.log
    readable_start = max(local_log.local_start, local_log.log_start)
    readable = range(readable_start, local_log.high_watermark)
    common_offsets = [record.offset for record in batch.records if record.offset in readable]
    if not common_offsets:
        return Match.UNKNOWN
    found = local_log.read(max(common_offsets), 1, committed=False)
    try:
        if not found.spans:
            return Match.UNKNOWN
        span = found.spans[0]
        header = parse_header(os.pread(span.fd, HEADER_BYTES, span.position))
        raw = os.pread(span.fd, header.size_bytes, span.position)
        return match_records(batch, decode_batch(raw, str(partition.local)))
    finally:
        found.release()
