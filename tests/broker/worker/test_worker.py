"""A real worker process: compaction, batch validation, cancellation, errors and restarts."""

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from kit.builders.logs import DataDirectory
from kit.harnesses.compaction import COMPACTED, plan, records
from kit.workloads.keyed_records import KeyedWorkload
from tierd.base.clock import SystemClock
from tierd.base.errors import CorruptFile, DiskFull, WorkerGone
from tierd.broker.worker.client import WorkerClient
from tierd.broker.worker.handlers import WorkerHandlers, clean_partition
from tierd.ipc.rpc import RpcPeer, pack, unpack
from tierd.storage.compaction.job import CleanedGroup, CleanJob
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.compression import Codec
from tierd.storage.format.file_names import MAX_OFFSET
from tierd.storage.format.records import Record
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.log.batch_validation import RecordChecks, validate_batch_bytes
from tierd.storage.log.log import Log
from tierd.storage.logdir.log_directory import LogDirectory


@pytest.fixture
def written(tmp_path: Path) -> Iterator[tuple[LogDirectory, Log, KeyedWorkload]]:
    data_dir = DataDirectory(tmp_path, replace(COMPACTED, internal_segment_bytes=2000))
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    history = KeyedWorkload(Random(4))
    history.write(log, 60)
    history.finish(log)
    yield directory, log, history
    directory.close(clean=True)


def job_of(log: Log, history: KeyedWorkload, *, reserve_bytes: int = 0) -> CleanJob:
    planned = plan(log, history.clock_ms)
    assert planned is not None
    return log.compaction.job(
        planned,
        now_ms=history.clock_ms,
        keep_deletes_from=MAX_OFFSET,
        memory_bytes=1 << 20,
        reserve_bytes=reserve_bytes,
    )


def with_worker(work: Callable[[WorkerClient], Awaitable[None]]) -> None:
    async def run() -> None:
        client = WorkerClient(SystemClock())
        try:
            await asyncio.wait_for(work(client), 60)
        finally:
            await client.close()

    asyncio.run(run())


def test_cleaned_groups_arrive_in_order_before_the_report(written: tuple[LogDirectory, Log, KeyedWorkload]) -> None:
    _, log, history = written
    before = len(records(log.directory))
    taken: list[int] = []

    def take(group: CleanedGroup) -> bool:
        taken.append(group.base)
        return log.compaction.swap_in(group)

    async def work(client: WorkerClient) -> None:
        report = await client.clean(job_of(log, history), take)
        assert len(taken) > 1
        assert taken == sorted(taken)
        log.compaction.finished(report)

    with_worker(work)
    assert len(records(log.directory)) < before
    assert plan(log, history.clock_ms) is None


def test_groups_precede_the_report_if_the_cleaner_ends_before_the_event_loop_continues(written, monkeypatch):
    _, log, history = written
    submit, taken = ThreadPoolExecutor.submit, []

    def submit_and_wait(self, *arguments):
        wait([future := submit(self, *arguments)])
        return future

    async def run():
        client = RpcPeer("the worker", lambda body, fds: worker.receive(body, []), WorkerGone)
        worker = RpcPeer("the broker", lambda body, fds: client.receive(body, []), WorkerGone)
        WorkerHandlers(worker, PosixDisk())
        report = await client.stream(clean_partition(job_of(log, history)), taken.append)
        assert sum(group.size_bytes for group in taken) == report.bytes_after > 0

    monkeypatch.setattr(ThreadPoolExecutor, "submit", submit_and_wait)
    asyncio.run(run())


def test_worker_starts_on_first_use_and_is_reused(written: tuple[LogDirectory, Log, KeyedWorkload]) -> None:
    _, log, history = written

    async def work(client: WorkerClient) -> None:
        assert client.pid is None
        for _ in range(3):
            await client.clean(job_of(log, history), lambda _: True)
        assert client.starts == 1

    with_worker(work)


def test_a_killed_worker_fails_its_job_and_the_next_job_starts_another(
    written: tuple[LogDirectory, Log, KeyedWorkload],
) -> None:
    _, log, history = written

    async def work(client: WorkerClient) -> None:
        def kill(_: CleanedGroup) -> bool:
            assert client.pid is not None
            os.kill(client.pid, signal.SIGKILL)
            return True

        async def until_it_dies() -> None:
            while True:  # a job may be done before the signal arrives
                await client.clean(replace(job, segment_bytes=1), kill)

        job = job_of(log, history)
        with pytest.raises(WorkerGone):
            await until_it_dies()
        assert list(log.directory.glob("*.cleaned"))
        await client.clean(job, log.compaction.swap_in)
        assert client.starts >= 2

    with_worker(work)
    assert not list(log.directory.glob("*.cleaned"))


def test_abandoned_or_cancelled_job_leaves_the_worker_usable(written: tuple[LogDirectory, Log, KeyedWorkload]) -> None:
    _, log, history = written
    taken: list[CleanedGroup] = []

    def refuse(group: CleanedGroup) -> bool:
        taken.append(group)
        return False

    async def work(client: WorkerClient) -> None:
        job = job_of(log, history)
        await asyncio.gather(client.clean(job, refuse), return_exceptions=True)
        assert len(taken) == 1
        task = asyncio.ensure_future(client.clean(job, lambda _: True))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await client.clean(job, lambda _: True)

    with_worker(work)


def test_job_errors_are_raised_in_the_broker(written: tuple[LogDirectory, Log, KeyedWorkload]) -> None:
    _, log, history = written

    async def work(client: WorkerClient) -> None:
        with pytest.raises(DiskFull, match="reserve"):
            await client.clean(job_of(log, history, reserve_bytes=1 << 60), lambda _: True)
        job = job_of(log, history)
        path = log.directory / f"{job.sources[0].base:020d}.log"
        raw = bytearray(path.read_bytes())
        raw[70] ^= 1
        path.write_bytes(raw)
        with pytest.raises(CorruptFile, match="CRC"):
            await client.clean(job, lambda _: True)
        raw[70] ^= 1
        path.write_bytes(raw)

    with_worker(work)


def test_clean_request_survives_a_round_trip(written: tuple[LogDirectory, Log, KeyedWorkload]) -> None:
    _, log, history = written
    job = job_of(log, history)
    assert job.aborted
    assert job.last_batches
    assert unpack(pack("clean_partition", 7, job))[2] == job


def test_validation_in_the_worker_matches_local_validation() -> None:
    keyless = [Record(n, n, None if n == 7 else b"k", b"v" * 100) for n in range(3000)]
    good, bad = (bytes(encode_batch(rows, codec=Codec.ZSTD)) for rows in (keyless[:7], keyless))
    broken = good[:-5] + bytes(5)
    checks = [
        RecordChecks("t-0", keys=True),
        RecordChecks("t-0", (3, 5)),
        RecordChecks("t-0", (0, 9000)),
    ]

    async def work(client: WorkerClient) -> None:
        requests = [(memoryview(raw), record_checks) for raw in (good, bad, broken) for record_checks in checks]
        found = await asyncio.gather(*(client.validate(*request) for request in requests))
        assert list(found) == [validate_batch_bytes(*request) for request in requests]
        assert len({verdict.keyless for verdict in found}) == 2
        assert any(verdict.out_of_range for verdict in found)
        assert any(verdict.broken for verdict in found)
        assert client.starts == 1

    with_worker(work)
