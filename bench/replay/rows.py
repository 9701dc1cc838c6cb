"""The rows of `bench.replay`. Each run writes to a new topic, and is checked by that topic's end offsets."""

import json
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count
from statistics import median
from typing import Any

import click
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec

from bench import raw_client
from bench.archive.record_rows import MEMORY_TARGET_MIB
from bench.archive.results import Figure, Measurement, format_requests
from bench.archive.testbed import STEP_TIMEOUT_S, TARGET_RATIO
from bench.archive.topics import check_equal
from bench.archive.workload import TOPIC
from bench.measure import cpu_seconds, timed
from bench.mirror.source import wait_served
from bench.reading.served_archive import ServedArchive
from bench.replay import baseline
from bench.servers import Server

_SIZE_TARGET = 1.05
_WARM_UPS = 3


@dataclass(frozen=True, slots=True)
class Run:
    """One filling of a topic."""

    client: Measurement
    broker_cpu_s: float
    records: int
    stored_bytes: int


@dataclass
class Target:
    """The broker, and the options that all rows share."""

    kafka: Server
    runs: int
    _numbers: Iterator[int] = field(default_factory=count)

    def replay(self, archive: ServedArchive, row: str) -> Run:
        name = self._create_topic(archive)
        words = "replay", TOPIC, "--bootstrap", self.kafka.address, "--to-topic", name, "--json"
        before_s = cpu_seconds(self.kafka.pids["kafka"])
        used, output = archive.run(row, *words)
        broker_cpu_s = cpu_seconds(self.kafka.pids["kafka"]) - before_s
        return self._check(archive, name, used, broker_cpu_s, json.loads(output)["records"])

    def send_from_memory(self, archive: ServedArchive, batches: Sequence[Sequence[bytes]]) -> Run:
        name = self._create_topic(archive)
        frames = baseline.encode_frames(name, batches)

        def send() -> int:
            raw_client.send_produce_frames(self.kafka.address, name, iter(frames))
            return sum(map(len, frames))

        os.sync()
        sample = timed(send, self.kafka.pids)
        used = Measurement(seconds=sample.wall_s)
        return self._check(archive, name, used, sample.cpu_s["kafka"], archive.topic.total_records)

    def interleave(self, *kinds: Callable[[], Run]) -> list[list[Run]]:
        """Run A B A B ..., and return the runs of each kind after the warm-up."""
        rounds = []
        for number in range(-_WARM_UPS, self.runs):
            rounds.append([run() for run in kinds])
            seconds = " and ".join(f"{run.client.seconds:.2f} s" for run in rounds[-1])
            click.echo(f"{'warm-up' if number < 0 else f'run {number + 1} of {self.runs}'}: {seconds}", err=True)
        return [list(runs) for runs in zip(*rounds[_WARM_UPS:], strict=True)]

    def _admin(self) -> AdminClient:
        return AdminClient({"bootstrap.servers": self.kafka.address, "log_level": 3, "socket.timeout.ms": 300_000})

    def _create_topic(self, archive: ServedArchive) -> str:
        name, partitions, admin = f"copy-{next(self._numbers)}", archive.topic.shape.partitions, self._admin()
        admin.create_topics([NewTopic(name, partitions, 1)], operation_timeout=300)[name].result(STEP_TIMEOUT_S)
        wait_served(self.kafka.address, name, partitions)
        return name

    def _check(self, archive: ServedArchive, name: str, used: Measurement, broker_cpu_s: float, records: int) -> Run:
        """Transaction markers have offsets too, so the topic may have more than *records*."""
        partitions, admin = range(archive.topic.shape.partitions), self._admin()
        query: dict[TopicPartition, Any] = {TopicPartition(name, n): OffsetSpec.latest() for n in partitions}
        offsets = sum(found.result(STEP_TIMEOUT_S).offset for found in admin.list_offsets(query).values())
        if not 0 < records <= offsets:
            raise RuntimeError(f"{name} has {offsets} offsets for {records} records")
        stored_bytes = sum(path.stat().st_size for path in self.kafka.data.glob(f"{name}-*/*.log"))
        return Run(used, broker_cpu_s, records, stored_bytes)


def _seconds(runs: Sequence[Run]) -> float:
    return median(run.client.seconds for run in runs)


def _cpu_s(runs: Sequence[Run]) -> float:
    return median(run.client.cpu_s for run in runs)


def _broker_cpu_s(runs: Sequence[Run]) -> float:
    return median(run.broker_cpu_s for run in runs)


def measure_batches(archive: ServedArchive, target: Target) -> Iterator[Figure]:
    """Compare a replay of whole batches with the broker's CPU time, with the loop, and with the archive's size."""
    row, records = "batches", archive.topic.total_records
    batches = [list(archive.read_batches(number)) for number in range(archive.topic.shape.partitions)]
    replays, loops = target.interleave(
        lambda: target.replay(archive, row), lambda: target.send_from_memory(archive, batches)
    )
    check_equal("complete replays", sum(run.records == records for run in replays), len(replays))
    launches = [Measurement() for _ in range(target.runs)]
    for launch in launches:
        archive.run_command(launch, "replay", "--help")
    launch_s = median(launch.seconds for launch in launches)

    details = (
        f"{_cpu_s(replays):.2f} s; broker {_broker_cpu_s(replays):.2f} s, {_broker_cpu_s(loops):.2f} s for the loop"
    )
    yield archive.figure(row, "CPU ratio to the broker", _cpu_s(replays) / _broker_cpu_s(replays), 1, details)
    details = (
        f"{_seconds(replays):.2f} s for {records:,} records, {format_requests(replays[-1].client.traffic)}; "
        f"loop {_seconds(loops):.2f} s, launch {launch_s:.2f} s"
    )
    ratio = _seconds(replays) / (_seconds(loops) + launch_s)
    yield archive.figure(row, "time ratio to the loop and the launch", ratio, TARGET_RATIO, details)
    stored, archived = median(run.stored_bytes for run in replays), sum(sum(map(len, log)) for log in batches)
    details = f"{stored / 1e6:.1f} MB; archive {archived / 1e6:.1f} MB"
    yield archive.figure(row, "size ratio to the archive", stored / archived, _SIZE_TARGET, details)


def measure_memory(archive: ServedArchive, target: Target) -> Iterator[Figure]:
    run = target.replay(archive, "memory")
    check_equal("replayed records", run.records, archive.topic.total_records)
    details = f"{run.client.seconds:.1f} s and {run.client.cpu_s:.1f} CPU s for {run.stored_bytes / 1e6:.0f} MB"
    yield archive.figure("memory", "peak MiB", run.client.peak_mib, MEMORY_TARGET_MIB, details)
