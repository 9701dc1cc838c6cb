"""The transaction check in Produce: per-partition results, error codes by version, and the fast path."""

from collections.abc import Iterator
from typing import Any

import pytest

from broker.client import Client, batch
from broker.running import RunningBroker
from tierd.base.ids import TopicPartition
from tierd.broker.produce import TransactionCheck
from tierd.broker.transactions.ports import VerificationQuery
from tierd.protocol.codes import ApiKey, ErrorCode

T = TopicPartition("t", 0)


@pytest.fixture
def client(broker: RunningBroker) -> Iterator[Client]:
    with Client(broker.address) as connected:
        assert connected.create("t", 2).error_code == 0
        yield connected


def init(client: Client) -> tuple[int, int]:
    response = client.call(
        ApiKey.INIT_PRODUCER_ID, 5, transactional_id="x", transaction_timeout=60_000, producer_id=-1, producer_epoch=-1
    )
    assert response.error_code == 0
    return response.producer_id, response.producer_epoch


def add(client: Client, producer: tuple[int, int], partition: int) -> None:
    client.call(
        ApiKey.ADD_PARTITIONS_TO_TXN,
        3,
        v3_and_below_transactional_id="x",
        v3_and_below_producer_id=producer[0],
        v3_and_below_producer_epoch=producer[1],
        v3_and_below_topics=[{"name": "t", "partitions": [partition]}],
    )


def txn_batch(producer: tuple[int, int], sequence: int = 0, *, bits: int = 0x10) -> bytes:
    return batch(1, producer_id=producer[0], producer_epoch=producer[1], base_sequence=sequence, attributes=bits)


def produce(client: Client, version: int, *bodies: bytes) -> list[Any]:
    """Send one batch per partition in one request. Return each error code and message."""
    rows = [{"index": index, "records": records} for index, records in enumerate(bodies)]
    topics = [{"name": "t", "partition_data": rows}]
    response = client.call(0, version, transactional_id="x", acks=-1, timeout=5000, topic_data=topics)
    return [(int(row.error_code), row.error_message) for row in response.responses[0].partition_responses]


@pytest.mark.parametrize(("version", "code"), [(9, ErrorCode.INVALID_TXN_STATE), (11, ErrorCode.TRANSACTION_ABORTABLE)])
def test_only_partitions_outside_the_transaction_are_rejected(client: Client, version: int, code: ErrorCode) -> None:
    producer = init(client)
    add(client, producer, 0)
    text = "Partition was not added to the transaction"
    assert produce(client, version, txn_batch(producer), txn_batch(producer)) == [(0, None), (code, text)]
    assert produce(client, 12, txn_batch(producer, 1), txn_batch(producer)) == [(0, None), (0, None)]


def test_request_with_two_producers_is_rejected(client: Client) -> None:
    producer = init(client)
    response = produce(client, 12, txn_batch(producer), txn_batch((producer[0] + 1, 0)))
    assert [code for code, _ in response] == [ErrorCode.INVALID_PRODUCER_ID_MAPPING] * 2
    assert [code for code, _ in produce(client, 12, txn_batch(producer, bits=0), txn_batch((-1, -1), -1))] == [
        0,
        ErrorCode.INVALID_RECORD,
    ]


def test_missing_first_batch_is_an_out_of_order_sequence(client: Client, broker: RunningBroker) -> None:
    producer = init(client)
    assert produce(client, 12, txn_batch(producer, 1))[0][0] == ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert produce(client, 12, txn_batch(producer), txn_batch(producer, 1)) == [
        (0, None),
        (ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, None),
    ]
    assert (broker.log("t").log_end, broker.log("t", 1).log_end) == (1, 0)


def test_fast_path_rechecks_after_the_transaction_ends(client: Client) -> None:
    producer = init(client)
    add(client, producer, 0)
    for sequence in range(3):
        assert produce(client, 11, txn_batch(producer, sequence)) == [(0, None)]
    ended = client.call(
        ApiKey.END_TXN,
        3,
        transactional_id="x",
        producer_id=producer[0],
        producer_epoch=producer[1],
        committed=True,
    )
    assert ended.error_code == 0
    assert produce(client, 11, txn_batch(producer, 3))[0][0] == ErrorCode.TRANSACTION_ABORTABLE


@pytest.mark.parametrize(
    ("found", "version", "expected"),
    [
        (ErrorCode.PRODUCER_FENCED, 12, ErrorCode.INVALID_PRODUCER_EPOCH),
        (ErrorCode.CONCURRENT_TRANSACTIONS, 12, ErrorCode.CONCURRENT_TRANSACTIONS),
        (ErrorCode.CONCURRENT_TRANSACTIONS, 11, ErrorCode.NOT_ENOUGH_REPLICAS),
        (ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, 12, ErrorCode.NOT_ENOUGH_REPLICAS),
        (ErrorCode.COORDINATOR_NOT_AVAILABLE, 9, ErrorCode.NOT_ENOUGH_REPLICAS),
        (ErrorCode.TRANSACTION_ABORTABLE, 10, ErrorCode.INVALID_TXN_STATE),
        (ErrorCode.INVALID_PRODUCER_ID_MAPPING, 3, ErrorCode.INVALID_PRODUCER_ID_MAPPING),
    ],
)
def test_error_codes_are_mapped_to_the_request_version(
    broker: RunningBroker, found: ErrorCode, version: int, expected: ErrorCode
) -> None:
    class Coordinator:
        def covers(self, query: VerificationQuery) -> bool:
            return False

        async def verify(self, query: VerificationQuery, *, add: bool) -> dict[TopicPartition, ErrorCode]:
            assert add == (version >= 12)
            return {T: found}

    gate = TransactionCheck(broker.partitions, Coordinator())
    assert broker.run(gate.verify(VerificationQuery("x", 1, 0, (T,)), version)) == {T: expected}
