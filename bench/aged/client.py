"""Sends Kafka requests. ListOffsets and Fetch are repeated for their remaining partitions, as a client would do."""

from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from typing import Any

from confluent_kafka import Producer
from kio.schema.fetch.v12 import request as fetch_api
from kio.schema.list_offsets.v9 import request as list_offsets_api

from bench.aged.results import Result
from bench.aged.session import Session
from bench.archive.workload import TOPIC
from bench.measure import MIB
from kit.checkers.kafka_responses import KafkaConnection
from tierd.storage.format.batch import iter_batches

LATEST, EARLIEST, MAX_TIMESTAMP, EARLIEST_LOCAL, LATEST_TIERED = range(-1, -6, -1)
READ_UNCOMMITTED, READ_COMMITTED = 0, 1


def call(session: Session, request: Any) -> Any:
    with KafkaConnection(session.address, session.timeout_s) as connection:
        return connection.call(request)


def list_offsets(session: Session, result: Result, partitions: Sequence[int], timestamp: int) -> list[int]:
    def send(remaining: Iterable[int]) -> Sequence[Any]:
        parts = tuple(list_offsets_api.ListOffsetsPartition(partition_index=n, timestamp=timestamp) for n in remaining)
        topic = list_offsets_api.ListOffsetsTopic(name=TOPIC, partitions=parts)
        request = list_offsets_api.ListOffsetsRequest(replica_id=-1, isolation_level=READ_COMMITTED, topics=(topic,))
        return call(session, request).topics[0].partitions

    return [answer.offset for answer in _repeat(session, result, partitions, send, lambda _: True)]


def fetch(session: Session, result: Result, partitions: Sequence[int], offset: int, isolation: int) -> list[int]:
    """Fetch with librdkafka's limits, and return the base offset of each partition's first batch."""

    def send(remaining: Iterable[int]) -> Sequence[Any]:
        parts = (fetch_api.FetchPartition(partition=n, fetch_offset=offset, partition_max_bytes=MIB) for n in remaining)
        request = fetch_api.FetchRequest(
            max_wait=timedelta(milliseconds=500),
            min_bytes=1,
            max_bytes=50 * MIB,
            isolation_level=isolation,
            session_epoch=-1,
            topics=(fetch_api.FetchTopic(topic=TOPIC, partitions=tuple(parts)),),
            forgotten_topics_data=(),
        )
        return call(session, request).responses[0].partitions

    answers = _repeat(session, result, partitions, send, lambda answer: bool(answer.records))
    return [next(iter_batches(bytes(answer.records)))[1].base_offset for answer in answers]


def produce(address: str, partitions: int, *, in_open_transaction: bool = False) -> None:
    """Append one record to each partition."""
    transaction = {"transactional.id": "bench"} if in_open_transaction else {}
    producer = Producer({"bootstrap.servers": address, "log_level": 3, **transaction})
    if in_open_transaction:
        producer.init_transactions(60)
        producer.begin_transaction()
    errors = []
    for partition in range(partitions):
        producer.produce(TOPIC, b"new", partition=partition, on_delivery=lambda error, _: errors.append(error))
    if producer.flush(60) or any(errors):
        raise RuntimeError(f"{address} did not accept a record in each partition: {set(map(str, errors))}")


def _repeat(
    session: Session,
    result: Result,
    partitions: Sequence[int],
    send: Callable[[Iterable[int]], Sequence[Any]],
    is_final: Callable[[Any], bool],
) -> list[Any]:
    """Return the final answer of each partition. Retriable errors are noted in *result*, and others are raised."""
    answers: dict[int, Any] = {}

    def send_remaining() -> bool:
        for answer in send(number for number in partitions if number not in answers):
            if error := answer.error_code:
                if not error.retriable:
                    raise RuntimeError(f"partition {answer.partition_index}: {error.name.upper()}")
                result.note = f"repeated after {error.name.upper()}"
            elif is_final(answer):
                answers[answer.partition_index] = answer
        return len(answers) == len(partitions)

    session.wait(send_remaining, 0.01)
    return [answers[number] for number in partitions]
