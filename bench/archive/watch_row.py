"""The rows for watch mode, next to a real Kafka: watch and watch-idle."""

import os
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial

import click
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec

from bench import raw_client, servers
from bench.archive import baseline, topics
from bench.archive.results import Comparison, Figure
from bench.archive.scale_rows import IDLE_TARGET_PERCENT, observe_idle, report_idle
from bench.archive.testbed import STEP_TIMEOUT_S, Testbed
from bench.archive.transfer_rows import upload_target
from bench.archive.workload import TOPIC, Workload
from bench.measure import child_pids
from kit.harnesses import daemon_ops
from kit.servers import kafka as kafka_kit


def measure_watch(testbed: Testbed) -> Iterator[Comparison]:
    """Measure pinning, leader takeover, uploads and heads. Without Java and Maven, there is no result.

    tierd is suspended while Kafka is filled, so that neither its startup nor Kafka's work is measured.
    """
    if not servers.has_kafka():
        click.echo("skipping the watch row: a real Kafka needs Java 25 and Maven", err=True)
        return
    workload = testbed.workload
    with kafka_kit.running(testbed.directory) as kafka:
        _create_topic(kafka.address, workload)
        options = ("--mode", "watch", "--kafka-config", str(kafka.configuration))
        with testbed.serve(kafka.data.name, *options) as daemon:
            daemon_ops.copy(daemon)
            with suspended([daemon.pid, *daemon.tierer_pids()]) as resume:
                _fill(kafka.address, workload)
                closed = [
                    path for path in topics.list_segments(kafka.data) if int(path.stem) < workload.partition_records
                ]
                baseline_s = testbed.run_baseline(baseline.upload, closed)
                with testbed.measure("watch", daemon.pid) as measurement:
                    resume()
                    daemon_ops.copy(daemon)
            topics.check_offsets(daemon, workload, "copied_to")
    topics.list_segment_objects(testbed, kafka.data.name)
    yield testbed.compare("watch", measurement, baseline_s, upload_target(workload.shape))


def measure_watch_idle(testbed: Testbed) -> Iterator[Figure]:
    """Measure a node without clients. Each partition has one record, which is in the bucket, and a group offset."""
    partitions = testbed.workload.shape.partitions
    testbed.case = f"{partitions} partitions"
    with ExitStack() as stack:
        kafka = kafka_kit.Kafka(testbed.directory, flags=servers.KAFKA_JVM)
        stack.callback(kafka.kill)  # a clean shutdown would flush thousands of partitions
        _create_idle_topic(kafka.start().address, partitions)
        options = ("--mode", "watch", "--kafka-config", str(kafka.configuration))
        daemon = stack.enter_context(testbed.serve(kafka.data.name, *options))
        wait = partial(daemon_ops.until, timeout_s=STEP_TIMEOUT_S)
        wait("status lists all partitions", lambda: len(daemon.status()["partitions"]) >= partitions)
        daemon_ops.copy(daemon, roll=True)
        pins = kafka.data.with_name(f"{kafka.data.name}.tierd-pins")
        wait("all pins are released", lambda: not (pins / TOPIC).exists())
        (tierer,) = daemon.tierer_pids()
        wait("the offset reader runs", lambda: bool(child_pids(tierer)))
        measurement = observe_idle(testbed, "watch-idle", daemon)
        ends = [row["copied_to"] for row in daemon.status()["partitions"] if row["topic"] == TOPIC]
        topics.check_equal("uploaded partitions", ends.count(1), partitions)
    yield from report_idle(testbed, "watch-idle", measurement, IDLE_TARGET_PERCENT)


def _create_idle_topic(address: str, partitions: int) -> None:
    """Without a consumer group, tierd would start no offset reader."""
    admin = AdminClient({"bootstrap.servers": address, "log_level": 3, "socket.timeout.ms": 300_000})
    admin.create_topics([NewTopic(TOPIC, partitions, 1)])[TOPIC].result(STEP_TIMEOUT_S)
    producer = Producer({"bootstrap.servers": address})
    for partition in range(partitions):
        producer.produce(TOPIC, b"one", partition=partition)
    if producer.flush(STEP_TIMEOUT_S):
        raise RuntimeError("Kafka did not accept one record per partition")
    with closing(Consumer({"bootstrap.servers": address, "group.id": "bench"})) as consumer:
        consumer.commit(offsets=[TopicPartition(TOPIC, number, 0) for number in range(partitions)], asynchronous=False)


def _create_topic(address: str, workload: Workload) -> None:
    """Create the topic, and wait until the broker leads all of its partitions."""
    config = {"internal.segment.bytes": str(workload.segment_batches * workload.batch_bytes)}
    admin = AdminClient({"bootstrap.servers": address, "log_level": 3})
    admin.create_topics([NewTopic(TOPIC, workload.shape.partitions, 1, config=config)])[TOPIC].result(STEP_TIMEOUT_S)
    wanted = {TopicPartition(TOPIC, number): OffsetSpec.latest() for number in range(workload.shape.partitions)}

    def is_served() -> bool:
        admin.list_topics(timeout=STEP_TIMEOUT_S)
        return not any(response.exception() for response in admin.list_offsets(wanted).values())

    daemon_ops.until("Kafka leads all partitions", is_served, timeout_s=STEP_TIMEOUT_S)


def _fill(address: str, workload: Workload) -> None:
    """Send the workload, and one more batch per partition, which closes its last segment."""
    workload.produce(address)
    batch = bytes(workload.batch(workload.partition_batches))
    frames = (raw_client.produce_frame(TOPIC, batch, number) for number in range(workload.shape.partitions))
    raw_client.send_produce_frames(address, TOPIC, frames)


@contextmanager
def suspended(pids: Sequence[int]) -> Iterator[Callable[[], None]]:
    """Stop the processes until the yielded function is called, or the block ends."""

    def resume() -> None:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)

    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield resume
    finally:
        resume()
