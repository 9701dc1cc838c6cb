"""The row for watch mode: tierd archives the segments that a real Kafka has closed."""

import os
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

import click
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec

from bench import raw_client, servers
from bench.archive import baseline, topics
from bench.archive.results import Comparison
from bench.archive.testbed import STEP_TIMEOUT_S, Testbed
from bench.archive.transfer_rows import upload_target
from bench.archive.workload import TOPIC, Workload
from kit.harnesses import daemon_ops
from kit.servers import kafka as kafka_kit


def measure_watch(testbed: Testbed) -> Iterator[Comparison]:
    """Measure pinning, leader takeover, uploads and heads. Without Java and Maven, there is no result.

    tierd is suspended while Kafka is filled, so that neither its startup nor Kafka's work is measured.
    """
    if not servers.has_kafka():
        click.echo("skipping the watch row: a real Kafka needs Java 17 and Maven", err=True)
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
