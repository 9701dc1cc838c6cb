"""Version negotiation, the tolerance of the decoder, and tierd's own codecs against kio's."""

import struct
import uuid

import pytest
from kio.index import load_request_schema
from kio.serial import entity_reader

from tierd.base.ids import Uuid
from tierd.kafka_client.batch_client import FETCH_VERSIONS, FetchRequest, SessionRequest
from tierd.kafka_client.messages import Response, build_request, choose_version, decode_response, read_throttle_ms
from tierd.kafka_client.producer import decode_produce_response
from tierd.kafka_client.source_cluster import FetchPosition, RequestFailed, SourcePartition, UnsupportedRequest
from tierd.protocol.codes import ApiKey
from tierd.protocol.generic_codec import encode_control, make_response


@pytest.mark.parametrize(("offered", "chosen"), [(range(5), 4), (range(7), 6), (range(8, 20), 8)])
def test_highest_common_version_is_chosen(offered, chosen):
    assert choose_version((ApiKey.METADATA, range(4, 9)), {ApiKey.METADATA: offered}) == chosen


@pytest.mark.parametrize("offered", [None, range(0), range(4), range(9, 20)])
def test_no_common_version(offered):
    with pytest.raises(UnsupportedRequest, match="Metadata"):
        choose_version((ApiKey.METADATA, range(4, 9)), {ApiKey.METADATA: offered})


def test_value_that_does_not_fit_fails_the_request():
    with pytest.raises(RequestFailed, match="does not fit into FindCoordinatorRequest v1"):
        build_request((ApiKey.FIND_COORDINATOR, range(1, 2)), key="g" * 40_000).encode_body(1)


def test_unknown_error_code_and_tagged_field_are_decoded():
    body = struct.pack(">ih", 0, 30_000) + b"\1\x63\3abc"
    assert decode_response(Response(ApiKey.END_TXN, 3, memoryview(body))).error_code == 30_000


@pytest.mark.parametrize("version", FETCH_VERSIONS)
def test_fetch_request_equals_kios(version):
    topic_id = uuid.UUID(int=77)
    first, second, forgotten = (SourcePartition("t", Uuid(topic_id.bytes), number) for number in range(3))
    session = SessionRequest(5, 6, {first: FetchPosition(1 << 40, 2, 0), second: FetchPosition(0)}, [forgotten])
    ours = b"".join(FetchRequest(session, 500, 9000, True, "rack", {first: 10, second: 20}).encode_body(version))

    request, size_bytes = entity_reader(load_request_schema(ApiKey.FETCH, version))(ours, 0)

    assert size_bytes == len(ours)
    assert (request.max_wait.total_seconds(), request.min_bytes, request.max_bytes) == (0.5, 1, 9000)
    assert (request.isolation_level, request.session_id, request.session_epoch) == (1, 5, 6)
    assert (getattr(request, "replica_id", -1), getattr(request, "rack_id", "rack")) == (-1, "rack")
    (topic,), (dropped,) = request.topics, request.forgotten_topics_data
    assert topic.topic_id == dropped.topic_id == topic_id if version >= 13 else topic.topic == dropped.topic == "t"
    rows = [
        (row.partition, row.current_leader_epoch, row.fetch_offset, row.partition_max_bytes) for row in topic.partitions
    ]
    assert (rows, dropped.partitions) == ([(0, 2, 1 << 40, 10), (1, -1, 0, 20)], (2,))
    assert version < 12 or [row.last_fetched_epoch for row in topic.partitions] == [0, -1]


@pytest.mark.parametrize("version", range(3, 9))
def test_produce_response_from_kio(version):
    record_errors = [{"batch_index": 1, "batch_index_error_message": "no key"}]
    rows = [
        {"index": 0, "error_code": 87, "base_offset": -1, "record_errors": record_errors, "error_message": "bad"},
        {"index": 1, "base_offset": 9, "log_start_offset": 4},
    ]
    message = make_response(
        ApiKey.PRODUCE, version, responses=[{"name": "t", "partition_responses": rows}], throttle_time=7
    )
    response = Response(ApiKey.PRODUCE, version, memoryview(encode_control(1, version, message))[8:])
    assert decode_produce_response(response) == {
        ("t", 0): (87, -1, "bad" if version >= 8 else None, -1),
        ("t", 1): (0, 9, None, 4 if version >= 5 else -1),
    }
    assert read_throttle_ms(response) == 7
