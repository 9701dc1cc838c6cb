"""Reads the committed records of the target cluster, and writes progress records that belong to no transaction.

Blocking, with time limits. Everything here raises TargetError.
"""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import closing

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

from tierd.kafka_client.admin import describe_names, require
from tierd.storage.format.records import Record
from tierd.tools.replay.progress import ProgressRecord, target_of
from tierd.tools.replay.target_cluster import POLL_S, TRANSIENT, Offsets, TargetCluster, TargetError
from tierd.tools.replay.target_policy import TargetTopic

_EOF = KafkaError._PARTITION_EOF
_MARKER_WAIT_S = 5
_CONSUMER = {
    "group.id": "tierd-replay",  # required by the client, but never joined
    "enable.auto.commit": "false",
    "enable.partition.eof": "true",
    "isolation.level": "read_committed",
    "auto.offset.reset": "earliest",
    "fetch.wait.max.ms": "10",
    "fetch.queue.backoff.ms": "10",
    "queued.max.messages.kbytes": "8192",
    "fetch.max.bytes": "8388608",
}
_PRODUCER = {
    "acks": "all",
    "enable.idempotence": "false",
    "max.in.flight": "1",
    "compression.type": "none",
    "linger.ms": "0",
    "queue.buffering.max.messages": "0",
}


def find_nonempty(
    cluster: TargetCluster, topics: Sequence[TargetTopic], below: Mapping[tuple[str, int], int] = frozendict()
) -> set[str]:
    """Return the names of the topics that have a committed record. *below* limits the offsets of some partitions."""
    found = set()
    for message in _read_committed(cluster, topics, first_only=True):
        topic = message.topic() or ""
        stop = below.get((topic, message.partition() or 0))
        if stop is None or (message.offset() or 0) < stop:
            found.add(topic)
    return found


def find_with_records_from(
    cluster: TargetCluster, topics: Sequence[TargetTopic], starts: Mapping[tuple[str, int], int]
) -> set[str]:
    """Return the names of the topics that have a committed record at or after one of the offsets *starts*."""
    return {message.topic() or "" for message in _read_committed(cluster, topics, starts, first_only=True)}


def read_records(cluster: TargetCluster, topic: TargetTopic) -> list[tuple[int, bytes | None, bytes | None]]:
    """Return the offset, key and value of each committed record of a small topic."""
    return [(message.offset() or 0, message.key(), message.value()) for message in _read_committed(cluster, [topic])]


def read_from(cluster: TargetCluster, topic: TargetTopic, starts: Mapping[int, int]) -> Iterator[tuple[int, Record]]:
    """Yield the partition and each committed record from the offsets *starts* on, without its headers."""
    for item in _read_committed(cluster, [topic], {(topic.name, number): start for number, start in starts.items()}):
        yield item.partition() or 0, Record(item.offset() or 0, item.timestamp()[1], item.key(), item.value())


def pass_markers(
    cluster: TargetCluster, topics: Sequence[TargetTopic], span_ends: Offsets, committed: Container[tuple[str, int]]
) -> Offsets:
    """Return *span_ends*, moved past the markers and the aborted records that follow them.

    *committed* has the partitions whose last span this run has written in a transaction. If one offset follows it, that
    is its marker, and need not be read. The offsets stay as they are if the topics cannot be read.
    """
    if committed:  # a commit returns before its markers are written
        cluster.await_transactions(topics, span_ends, _MARKER_WAIT_S)
    stable, ends = cluster.stable_offsets(topics), cluster.end_offsets(topics)
    passed = {name: {n: max(at, stable[name][n]) for n, at in row.items()} for name, row in span_ends.items()}
    unknown = {
        (name, number): start
        for name, row in span_ends.items()
        for number, start in row.items()
        if start < stable[name][number] and not ((name, number) in committed and ends[name][number] == start + 1)
    }
    try:
        for message in _read_committed(cluster, topics, unknown, first_only=True) if unknown else ():
            row, number = passed[message.topic() or ""], message.partition() or 0
            row[number] = min(row[number], message.offset() or 0)
    except TargetError:  # resuming must not need the permission to read the target
        for (name, number), start in unknown.items():
            passed[name][number] = start
    return passed


def find_final_marker(cluster: TargetCluster, topic: TargetTopic, partition: int) -> int | None:
    """Return the last offset of a partition that is not empty, unless it is that of a committed record."""
    last_offset = cluster.end_offsets([topic])[topic.name][partition] - 1
    if last_offset < cluster.start_offsets([topic])[topic.name][partition]:
        return None
    return None if list(read_from(cluster, topic, {partition: last_offset})) else last_offset


def read_progress(
    cluster: TargetCluster, topic: TargetTopic, targets: Iterable[str]
) -> dict[str, list[ProgressRecord]]:
    """Return the committed records of the progress topic for each of the *targets*, as compaction would leave them."""
    found: dict[str, dict[bytes, bytes]] = {name: {} for name in targets}
    for message in _read_committed(cluster, [topic]):
        latest = found.get(target_of(key := message.key() or b""), {})
        latest.pop(key, None)  # the order of the last writes decides what a restart discards
        if (value := message.value()) is not None:
            latest[key] = value
    return {name: list(latest.items()) for name, latest in found.items()}


def _read_committed(
    cluster: TargetCluster,
    topics: Sequence[TargetTopic],
    starts: Mapping[tuple[str, int], int] | None = None,
    *,
    first_only: bool = False,
) -> Iterator[Message]:
    """Yield the committed records at least up to the current last stable offsets, or the first of each partition.

    *starts* selects the partitions and their first offsets. By default, all are read from the beginning.
    """
    stable = cluster.stable_offsets(topics)
    stops = {(name, number): stop for name in stable for number, stop in stable[name].items() if stop}
    starts = dict.fromkeys(stops, OFFSET_BEGINNING) if starts is None else starts
    stops = {name: stop for name, stop in stops.items() if name in starts and starts[name] < stop}
    if not stops:
        return
    action = f"read {describe_names('topic', stable)}"
    with closing(cluster.new_client(Consumer, {}, _CONSUMER)) as consumer:
        cluster.call(action, lambda: consumer.list_topics(topics[0].name, cluster.timeout_s))
        consumer.assign([TopicPartition(*name, starts[name]) for name in stops])
        positions, deadline_ms = None, cluster.deadline_ms(cluster.timeout_s)
        while stops:
            if (message := consumer.poll(POLL_S)) is not None:
                topic, number, error = message.topic() or "", message.partition() or 0, message.error()
                if error is None:
                    yield message
                    if first_only:
                        consumer.pause([TopicPartition(topic, number)])
                        stops.pop((topic, number), None)
                elif error.code() == _EOF and (message.offset() or 0) >= stops.get((topic, number), 0):
                    stops.pop((topic, number), None)
                elif error.code() not in (_EOF, KafkaError.GROUP_AUTHORIZATION_FAILED, *TRANSIENT):
                    raise cluster.explain(action, error)
            if cluster.clock.monotonic_ms() >= deadline_ms:  # aborted records advance only the position
                before, positions = positions, [item.offset for item in consumer.position(consumer.assignment())]
                if positions == before:
                    raise cluster.explain(action, KafkaError(KafkaError._TIMED_OUT))
                deadline_ms = cluster.deadline_ms(cluster.timeout_s)


class ProgressAppender:
    """Appends to the progress topic without a transaction. It connects on first use."""

    def __init__(self, cluster: TargetCluster, topic: str) -> None:
        self._cluster, self._topic = cluster, topic
        self._producer: Producer | None = None

    def append(self, records: Sequence[ProgressRecord]) -> None:
        """Wait until the *records* are stored."""
        if not records:
            return
        cluster, topic = self._cluster, self._topic
        if self._producer is None:
            timeout = {"message.timeout.ms": str(int(1000 * cluster.timeout_s))}
            self._producer = cluster.new_client(Producer, {}, _PRODUCER | timeout)
        producer, results = self._producer, list[KafkaError | None]()
        try:
            producer.list_topics(topic, cluster.timeout_s)
            for key, value in records:
                producer.produce(topic, value, key, 0, on_delivery=lambda error, _: results.append(error))
            while len(results) < len(records):
                producer.poll(POLL_S)
            for result in results:
                require(result)
        except KafkaException as error:
            raise cluster.explain(f"write to topic {topic}", error.args[0]) from None
