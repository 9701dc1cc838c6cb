"""Compaction benchmark: tierd and Kafka get the same batches in a topic that is then switched to compaction.

The time runs from the switch until the cleaner reaches the active segment. `moved_bytes` counts the closed segments.
"""

import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType

from bench import raw_client, servers
from bench.measure import MIB, Sample, interleaved, timed
from bench.produce_fetch import T0_MS, RunOptions, ThroughputResult
from bench.servers import Server
from tierd.base.errors import CorruptFile
from tierd.base.ids import TopicPartition
from tierd.cli.common.control_client import send_request
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.file_names import CLEANER_CHECKPOINT, Suffix, partition_directory
from tierd.storage.format.metadata_files import parse_checkpoint
from tierd.storage.format.records import Record

BATCH_BYTES = 64 * 1024
SEGMENT_BYTES = 16 * MIB
WRITTEN_PER_KEY = 4
_KEY_BYTES = 12
_POLL_S, _TIMEOUT_S = 0.02, 600.0


def compaction(run: RunOptions, record_bytes: int) -> ThroughputResult:
    """Compact a quarter of the usual data size. Each key occurs about four times, in random order.

    Key and value together have *record_bytes* bytes and are not compressed.
    """
    directory, total_bytes = run.directory / f"compaction-{record_bytes}", run.total_bytes // 4
    batches = list(_batches(total_bytes, record_bytes))
    directory.mkdir()
    with ExitStack() as stack:
        sets = (f"segment.bytes={SEGMENT_BYTES}", "log.cleaner.backoff.ms=100")
        targets = [stack.enter_context(servers.tierd(directory / "tierd", *sets))]
        if run.with_kafka:
            kafka = stack.enter_context(servers.kafka(directory / "kafka", _KAFKA_SETTINGS))
            targets += [] if kafka is None else [kafka]
        runs = {server.name: _round(server, batches) for server in targets}
        name = f"compaction, {record_bytes} B records"
        samples = interleaved(runs, run.rounds, lambda text: run.report(f"{name}, {text}"))
        memory = {server.name: _with_worker(server).private_mib() for server in targets}
    return ThroughputResult(name=name, baseline=None, samples=samples, private_mib=memory)


_KAFKA_SETTINGS = {
    "log.segment.bytes": str(SEGMENT_BYTES),
    "log.cleaner.enable": "true",
    "log.cleaner.backoff.ms": "100",
}


def _batches(total_bytes: int, record_bytes: int) -> Iterator[bytes]:
    rng, value = random.Random(11), b"v" * (record_bytes - _KEY_BYTES)
    per_batch = BATCH_BYTES // (record_bytes + 10)
    keys = max(1, total_bytes // record_bytes // WRITTEN_PER_KEY)
    for number in range(max(1, total_bytes // BATCH_BYTES)):
        at_ms = T0_MS + number
        yield encode_batch([Record(n, at_ms, b"key-%08d" % rng.randrange(keys), value, ()) for n in range(per_batch)])


def _round(server: Server, batches: list[bytes]) -> Callable[[], Sample]:
    def cleaned() -> Sample:
        server.create("cleaned", min_cleanable_dirty_ratio="0")
        raw_client.produce_all(server.address, "cleaned", batches)
        logs = sorted((server.data / partition_directory(_TP)).glob(f"*{Suffix.LOG}"))
        moved, stop = sum(path.stat().st_size for path in logs[:-1]), int(logs[-1].stem)
        sample = timed(lambda: _clean(server, stop, moved), _with_worker(server).pids)
        server.drop("cleaned")
        return sample

    return cleaned


_TP = TopicPartition("cleaned", 0)


def _clean(server: Server, stop: int, moved_bytes: int) -> int:
    entry = ConfigEntry("cleanup.policy", "compact", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource(ResourceType.TOPIC, "cleaned", incremental_configs=[entry])
    admin = AdminClient({"bootstrap.servers": server.address, "log_level": 4})
    admin.incremental_alter_configs([resource])[resource].result(60)
    pause, deadline = threading.Event(), time.monotonic() + _TIMEOUT_S
    while (_cleaned_to(server) or 0) < stop:
        if time.monotonic() > deadline:
            raise RuntimeError(f"{server.name} cleaned only up to offset {_cleaned_to(server)}, not to {stop}")
        pause.wait(_POLL_S)
    return moved_bytes


def _cleaned_to(server: Server) -> int | None:
    """Return the offset up to which the benchmark's partition is compacted, or None if it is not known yet.

    For Kafka, read the cleaner checkpoint. tierd writes its own only periodically, so query its status instead.
    """
    if server.daemon is None:
        path = server.data / CLEANER_CHECKPOINT
        try:
            return parse_checkpoint(path.read_bytes(), str(path)).get(_TP)
        except FileNotFoundError, CorruptFile:
            return None
    document = send_request(Path(f"{server.data}.tierd") / "control.sock", "status").result
    row = next(row for row in document["partitions"] if row["topic"] == _TP.topic)
    cleaned_to: int | None = row["compaction"]["cleaned_to"]
    return cleaned_to


def _with_worker(server: Server) -> Server:
    """Add the worker process to the measured pids, if it has started."""
    if server.daemon is None:
        return server
    workers = zip(("worker",), server.daemon.worker_pids(), strict=False)
    return replace(server, pids={**server.pids, **dict(workers)})
