"""What a `KafkaProxy` changes to imitate Redpanda, WarpStream and MSK Serverless.

The batch functions take and return a list of (header, records) for one partition of a Fetch response.
"""

from dataclasses import replace
from itertools import groupby

from kit.fault_injection.kafka_proxy import FETCH
from tierd.storage.format.batch import iter_batches, rebuild_batch
from tierd.storage.format.batch_header import CONTROL, TRANSACTIONAL
from tierd.storage.format.records import iter_records

_ABSENT_SINCE_KAFKA_3 = dict.fromkeys(range(62, 100))

REDPANDA_2024 = _ABSENT_SINCE_KAFKA_3 | {0: (0, 7), 1: (4, 11), 2: (0, 4), 3: (0, 8), 9: (1, 7), 10: (0, 3), 16: (0, 3)}
"""The versions with which records and groups are read and written. It has no topic ids."""

MSK_SERVERLESS = _ABSENT_SINCE_KAFKA_3 | {
    **{0: (7, 9), 1: (10, 12), 2: (5, 6), 3: (7, 11), 8: (6, 8), 9: (5, 7), 10: (2, 3), 15: (2, 5), 16: (2, 4)},
    **{18: (2, 3), 19: (3, 7), 20: (3, 6), 21: None, 22: (1, 4), 23: (2, 4), 24: (1, 3), 25: (1, 3), 35: None},
}
"""As its users have published them in 2022."""

FENCE_KEY = b"fence"
"""See `turn_into_fences`."""


def decode(raw):
    return [(header, list(iter_records(raw[at:], header))) for at, header in iter_batches(raw)]


def encode(batches):
    return b"".join(rebuild_batch(*batch) for batch in batches)


def rewrite_batches(proxy, change):
    """Apply *change* to every Fetch response from now on, and drop the connections."""
    _rewrite_partitions(proxy, lambda batches, _: change(batches))


def rebuild_for_each_fetch(proxy, choose_size):
    """WarpStream: serve batches of `choose_size()` offsets, so that the first may begin below the fetch offset.

    It reads from offset 0, without a fetch session. The topics must be small, with one partition and no transactions.
    """

    def rewind(request):
        topics = _map_partitions(request.topics, lambda _, row: replace(row, fetch_offset=0, partition_max_bytes=2**20))
        return replace(request, topics=topics, session_id=0, session_epoch=-1, max_bytes=2**20)

    def change(batches, offset):
        return [batch for batch in regroup(batches, choose_size()) if batch[0].next_offset > offset]

    proxy.request_rewriters[FETCH] = rewind
    _rewrite_partitions(proxy, change)


def _rewrite_partitions(proxy, change):
    def rewrite(request, response):
        offsets = {_identify(topic): topic.partitions[0].fetch_offset for topic in request.topics}

        def rewrite_row(topic, row):
            batches = decode(row.records or b"")
            return replace(row, records=encode(change(batches, offsets.get(_identify(topic), 0))))

        return replace(response, responses=_map_partitions(response.responses, rewrite_row))

    proxy.rewriters[FETCH] = rewrite
    proxy.disconnect()


def _identify(topic):
    return getattr(topic, "topic", None) or topic.topic_id


def _map_partitions(topics, change):
    return tuple(replace(topic, partitions=tuple(change(topic, row) for row in topic.partitions)) for topic in topics)


def regroup(batches, size):
    """Merge and split the batches at the multiples of *size*, and drop their producers."""
    regrouped = []
    rows = ((header, record) for header, records in batches for record in records)
    for _, group in groupby(rows, lambda row: (row[1].offset // size, row[0].leader_epoch)):
        (header, *_), records = zip(*group, strict=True)
        header = replace(
            header, base_offset=records[0].offset, last_offset_delta=records[-1].offset - records[0].offset
        )
        regrouped.append((replace(header, producer_id=-1, producer_epoch=-1, base_sequence=-1), records))
    return regrouped


def compact_like_redpanda(batches, removed):
    """Remove the offsets *removed*. That shifts a batch's timestamps, or leaves a placeholder without a producer."""
    for header, records in batches:
        kept = [record for record in records if record.offset not in removed]
        if not kept:
            yield replace(header, attributes=0, producer_id=-1, producer_epoch=-1, base_sequence=-1), []
        elif header.control:
            yield header, kept
        else:
            shift_ms = kept[0].timestamp_ms - header.base_timestamp_ms
            shifted = [replace(record, timestamp_ms=record.timestamp_ms + shift_ms) for record in kept]
            yield replace(header, attributes=header.attributes & ~TRANSACTIONAL), shifted


def turn_into_fences(batches):
    """Replace each batch that has FENCE_KEY with the one that begins a transaction of the producer in its value."""
    for header, records in batches:
        if records and records[0].key == FENCE_KEY:
            producer_id = int(records[0].value)
            fence = replace(records[0], key=b"\x0a" + producer_id.to_bytes(8, "little"), value=b"\2" + bytes(20))
            yield replace(header, attributes=CONTROL, producer_id=producer_id, producer_epoch=0), [fence]
        else:
            yield header, records
