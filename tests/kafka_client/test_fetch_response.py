"""The Fetch response decoder against kafka-python's encoder, with the fields that tierd's broker never sends."""

import struct
import uuid

import pytest
from kafka.protocol.consumer import FetchResponse

from tierd.kafka_client.batch_client import decode_fetch_response
from tierd.kafka_client.source_cluster import EpochOffset, FetchedPartition
from tierd.protocol.codes import BadFrame, ErrorCode

TOPIC = FetchResponse.FetchableTopicResponse
PARTITION = TOPIC.PartitionData
ID = uuid.UUID(int=7)
BATCH = struct.pack(">qi", 5, 49) + bytes(49)


def encode(version, **fields):
    fields = {
        "high_watermark": 9,
        "last_stable_offset": 8,
        "log_start_offset": 1,
        "aborted_transactions": None,
    } | fields
    last = PARTITION(partition_index=4, error_code=6, high_watermark=-1, aborted_transactions=None, records=None)
    topic = TOPIC(topic="orders", topic_id=ID, partitions=[PARTITION(partition_index=3, **fields), last])
    return memoryview(FetchResponse(throttle_time_ms=2, session_id=11, responses=[topic]).encode(version))


@pytest.mark.parametrize("version", range(10, 19))
def test_every_field(version):
    body = encode(
        version,
        records=BATCH,
        aborted_transactions=[PARTITION.AbortedTransaction(producer_id=70, first_offset=5)],
        preferred_read_replica=2,
        diverging_epoch=PARTITION.EpochEndOffset(epoch=1, end_offset=4),
        current_leader=PARTITION.LeaderIdAndEpoch(leader_id=1, leader_epoch=6),
    )
    topic = ID.bytes if version >= 13 else "orders"
    diverging, replica = EpochOffset(4, 1) if version >= 12 else None, 2 if version >= 11 else None
    response = decode_fetch_response(version, body)
    assert response[:4] == (version, 2, 0, 11)
    assert response.partitions == {
        (topic, 3): FetchedPartition(0, 9, 8, 1, BATCH, [(70, 5)], diverging, replica),
        (topic, 4): FetchedPartition(6, aborted=[]),
    }
    assert response.partitions[topic, 3].records.obj is body.obj


def test_partial_last_batch_is_dropped():
    for size in range(len(BATCH)):
        fetched = decode_fetch_response(12, encode(12, records=BATCH + BATCH[:size])).partitions["orders", 3]
        assert (fetched.error, fetched.records) == (0, BATCH)


@pytest.mark.parametrize("length", [-12, 0, 13])
def test_invalid_batch_length_is_an_error_once_it_is_first(length):
    bad = struct.pack(">qi", 6, length) + bytes(60)
    assert decode_fetch_response(12, encode(12, records=BATCH + bad)).partitions["orders", 3].records == BATCH
    assert decode_fetch_response(12, encode(12, records=bad)).partitions["orders", 3].error == ErrorCode.CORRUPT_MESSAGE


@pytest.mark.parametrize("version", [11, 13])
def test_truncated_response_is_refused(version):
    body = encode(version, records=BATCH)
    for size in range(len(body) - 1):
        with pytest.raises((BadFrame, struct.error, IndexError)):
            decode_fetch_response(version, body[:size])
