"""Startup benchmarks: log recovery after an unclean shutdown, and startup with many closed segments.

tierd and Kafka open copies of the same partition directory. Before each start, the directory is made to look like an
unclean shutdown with the recovery point under test. Each run ends with SIGKILL.
"""

import os
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from bench import raw_client, servers
from bench.measure import MIB, Sample, cpu_seconds, interleaved, private_mib
from bench.produce_fetch import T0_MS, RunOptions, ThroughputResult, batch_of
from kit.servers import kafka as kafka_kit
from kit.servers.daemon import Daemon
from tierd.base.clock import SystemClock
from tierd.base.ids import TopicPartition, Uuid
from tierd.config.topic_settings import TopicSettings
from tierd.storage.format import file_names
from tierd.storage.format.file_names import Suffix, parse_segment_file
from tierd.storage.format.metadata_files import encode_checkpoint, parse_checkpoint
from tierd.storage.fs.posix_disk import PosixDisk, PosixFile
from tierd.storage.logdir.log_directory import LogDirectory

TP = TopicPartition("opened", 0)
BATCH_BYTES = 16 * 1024
_TIERD_LOAD_TIME = re.compile(r"logs opened .* took_ms=(\d+)")
_KAFKA_LOAD_TIME = re.compile(r"Loaded \d+ logs in (\d+)ms")


class _RestartableServer(Protocol):
    """A server that is repeatedly started and killed on the same directory."""

    @property
    def data(self) -> Path: ...

    @property
    def log(self) -> Path: ...

    @property
    def pid(self) -> int: ...

    def start(self) -> object:
        """Return when the server is ready for clients."""

    def kill(self) -> None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class StartupResult:
    """Times until the server is ready. `moved_bytes` of a sample counts the bytes read with system calls."""

    name: str
    samples: Mapping[str, Sequence[Sample]]
    private_mib: Mapping[str, Mapping[str, float]]


def recovery(run: RunOptions) -> ThroughputResult:
    """Recover the whole log. The wall time is what each server logs for loading; the CPU time covers all startup."""
    directory = run.directory / "recovery"
    with servers.tierd(directory) as filled:
        filled.create(TP.topic)
        raw_client.produce(filled.address, TP.topic, batch_of(BATCH_BYTES), run.total_bytes)
    memory: dict[str, dict[str, float]] = {}

    def runs_of(name: str, process: str, server: _RestartableServer, pattern: re.Pattern[str]) -> Callable[[], Sample]:
        size_bytes = sum(path.stat().st_size for path in _logs(server.data))

        def opened() -> Sample:
            _simulate_crash(server.data, 0)
            if run.cold:
                _drop_from_cache(server.data)
            log_position = server.log.stat().st_size if server.log.exists() else 0
            server.start()
            cpu_s = {process: cpu_seconds(server.pid)}
            memory[name] = {process: private_mib(server.pid)}
            server.kill()
            took_ms = int(pattern.findall(server.log.read_text()[log_position:])[-1])
            return Sample(size_bytes, max(took_ms, 1) / 1000, cpu_s)

        return opened

    with ExitStack() as stack:
        runs = {}
        kafka = _kafka(stack, run, run.directory / "recovery-kafka", directory / "data")
        if kafka is not None:
            runs[servers.KAFKA] = runs_of(servers.KAFKA, "kafka", kafka, _KAFKA_LOAD_TIME)
        runs = {"tierd": runs_of("tierd", "broker", _tierd(stack, directory / "data"), _TIERD_LOAD_TIME), **runs}
        samples = interleaved(runs, run.rounds, lambda text: run.report(f"recovery, {text}"))
    cache = "cold" if run.cold else "warm"
    return ThroughputResult(
        name=f"recovery, 16 KiB batches, {cache}", baseline=None, samples=samples, private_mib=memory
    )


def many_segments(run: RunOptions) -> StartupResult:
    """Start with the recovery point at the active segment, so that closed segments need not be read.

    For comparison, tierd also starts with a single closed segment.
    """
    memory: dict[str, dict[str, float]] = {}

    def runs_of(name: str, process: str, server: _RestartableServer) -> Callable[[], Sample]:
        def started() -> Sample:
            _simulate_crash(server.data, max(_bases(server.data)))
            started_s = time.perf_counter()
            server.start()
            wall_s = time.perf_counter() - started_s
            sample = Sample(_read_bytes(server.pid), wall_s, {process: cpu_seconds(server.pid)})
            memory[name] = {process: private_mib(server.pid)}
            server.kill()
            return sample

        return started

    with ExitStack() as stack:
        runs: dict[str, Callable[[], Sample]] = {}
        for count in (run.segments, 1):
            directory = run.directory / f"segments-{count}"
            run.report(f"writing {count:,} segments")
            write_segments(directory / "data", count)
            is_long = count == run.segments
            kafka = _kafka(stack, run, directory / "kafka", directory / "data") if is_long else None
            name = "tierd" if is_long else "tierd, 1 closed segment"
            runs[name] = runs_of(name, "broker", _tierd(stack, directory / "data"))
            if kafka is not None:
                runs[servers.KAFKA] = runs_of(servers.KAFKA, "kafka", kafka)
        samples = interleaved(runs, run.rounds, lambda text: run.report(f"start, {text}"), _describe)
    return StartupResult(name=f"start, {run.segments:,} closed segments", samples=samples, private_mib=memory)


def _describe(sample: Sample) -> str:
    return f"{sample.wall_s:.2f} s, {sample.moved_bytes / MIB:.1f} MiB read"


def _tierd(stack: ExitStack, data: Path) -> Daemon:
    daemon = Daemon(data)
    stack.callback(daemon.kill)
    return daemon


def _kafka(stack: ExitStack, run: RunOptions, home: Path, source: Path) -> kafka_kit.Kafka | None:
    if not run.with_kafka or not servers.has_kafka():
        return None
    kafka = kafka_kit.Kafka(home, {}, (*servers.KAFKA_JVM, *kafka_kit.LOADING))
    kafka_kit.fill(kafka, source, [TP.topic])
    stack.callback(kafka.kill)
    return kafka


def _logs(data: Path) -> list[Path]:
    return sorted((data / file_names.partition_directory(TP)).glob(f"*{Suffix.LOG}"))


def _bases(data: Path) -> Iterator[int]:
    files = (parse_segment_file(path.name) for path in _logs(data))
    return (file.offset for file in files if file is not None)


def _simulate_crash(data: Path, recovery_point: int) -> None:
    """Make the directory look like it does after an unclean shutdown."""
    (data / file_names.CLEAN_SHUTDOWN).unlink(missing_ok=True)
    path = data / file_names.RECOVERY_POINT_CHECKPOINT
    points = parse_checkpoint(path.read_bytes(), str(path)) if path.exists() else {}
    path.write_bytes(encode_checkpoint({**points, TP: recovery_point}))


def _drop_from_cache(data: Path) -> None:
    for path in _logs(data):
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _read_bytes(pid: int) -> int:
    """Return the bytes that a process has read from any source, except memory-mapped files."""
    lines = Path(f"/proc/{pid}/io").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("rchar:"))


class _NoSyncDisk(PosixDisk):
    """A disk for generating test data. It skips fsync, because the data is discarded after the run."""

    def open(self, path: Path, *, create: bool = False) -> PosixFile:
        return _NoSyncFile(super().open(path, create=create).fd, path)

    def fsync_file(self, path: Path) -> None:
        return

    def fsync_dir(self, path: Path) -> None:
        return


class _NoSyncFile(PosixFile):
    def fsync(self) -> None:
        return


@contextmanager
def _directory(data: Path) -> Iterator[LogDirectory]:
    directory = LogDirectory.open(
        data,
        _NoSyncDisk(),
        SystemClock(),
        settings_for=lambda _: TopicSettings(),
        node_id=kafka_kit.NODE_ID,
        cluster_id=None,
        set_aside=data.with_name("set-aside"),
        reserve_bytes=0,
    )
    try:
        yield directory
    finally:
        directory.close(clean=True)


def write_segments(data: Path, count: int) -> None:
    """Write a partition with *count* closed segments of one small batch each, and an active segment."""
    batch = batch_of(2048)
    with _directory(data) as directory:
        log = directory.create(TP, Uuid(os.urandom(16)), TopicSettings())
        log.begin(0, 0)
        for _ in range(count):
            log.append(memoryview(bytearray(batch)), now_ms=T0_MS)
            log.roll()
        log.append(memoryview(bytearray(batch)), now_ms=T0_MS)
