"""A mirrored log of a source that compacts and expires between fetches, through crashes, upload and restore."""

import asyncio
import os
from dataclasses import replace
from random import Random

import pytest

from kit.builders.logs import SMALL, TOPIC_ID, TP, DataDirectory
from kit.fakes.clock import FakeClock
from kit.fakes.compacting_source import CompactingSource, read_committed
from kit.fakes.memory_store import MemoryStore
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from kit.harnesses.own_tierer import KEYS, TiererHarness, run_identity
from kit.harnesses.restore import RestoreHarness
from kit.harnesses.verify import VerifyHarness, reasons, topic_of, verdicts
from kit.seeds import seeds
from tierd.base.offset_ranges import merge_spans
from tierd.reader.verify.findings import Verdict
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch import iter_batches
from tierd.storage.log.mirror_appender import MirrorAppender

SETTINGS = replace(SMALL, internal_segment_bytes=1500, remote_storage_enable=True, local_retention_ms=None)


class QuickDisk(PowerCutDisk):
    def free_bytes(self, path):
        return 1 << 40


def consume(log):
    """Return the offsets that a read_committed consumer gets."""
    offsets, position = [], log.local_start
    while position < log.last_stable:
        found = log.read(position, 700, committed=True)
        raw = b"".join(os.pread(span.fd, span.length, span.position) for span in found.spans)
        found.release()
        if not raw:
            break
        offsets += read_committed(raw, [(entry.producer_id, entry.first_offset) for entry in found.aborted])
        position = max(header.next_offset for _, header in iter_batches(raw))
    return offsets


def stored_offsets(log):
    batches = (header for header, _ in log.batches() if header.count and not header.control)
    return {offset for header in batches for offset in range(header.base_offset, header.next_offset)}


class Run:
    def __init__(self, root, seed, *, expires):
        self.rng, self.root, self.expires, self.epoch = Random(seed), root, expires, 0
        self.source = CompactingSource(self.rng)
        root.mkdir()
        self.disk = QuickDisk(root)
        self.start()

    def start(self):
        self.directory = DataDirectory(self.root, SETTINGS, disk=self.disk).open(topic_id=TOPIC_ID)
        self.log = self.directory.logs.get(TP) or self.directory.create(TP, TOPIC_ID, SETTINGS)
        self.epoch += 1
        self.log.begin(self.epoch, 0)
        self.disk.fsync_dir(self.directory.path)
        self.appender = MirrorAppender(self.log)

    def fetch(self):
        offset = max(self.log.log_end, self.source.log_start)
        raw, listed = self.source.fetch(offset, self.rng.choice([1, 300, 900, 3000]))
        self.appender.append(memoryview(raw), listed, fetch_offset=offset, high_watermark=self.source.log_end)

    def flush(self, *, active=False):
        if (job := self.log.durability.unflushed(active=active)) is not None:
            job.run()
            self.log.durability.flushed(job)

    def crash(self):
        self.disk.power_on(self.rng.randint(1, 12))
        try:
            for _ in range(3):
                self.fetch()
        except PowerCut:
            assert self.disk.steps >= self.disk.dies_at
        self.directory.close(clean=False)
        self.disk.power_on()
        if self.rng.random() < 0.7:
            self.disk.lose_unsynced(self.rng)
            self.disk = QuickDisk(self.root)
        self.start()

    def step(self):
        roll = self.rng.random()
        if roll < 0.35:
            for _ in range(self.rng.randint(1, 15)):
                self.source.produce()
        elif roll < 0.75:
            self.fetch()
        elif roll < 0.85:
            for _ in range(self.rng.randint(1, 3)):
                self.source.clean()
        elif roll < 0.88 and self.expires:
            self.source.expire()
        elif roll < 0.93:
            self.flush(active=self.rng.random() < 0.3)
            if self.rng.random() < 0.5:
                self.directory.write_checkpoints()
        else:
            self.crash()

    def finish(self):
        """Run, catch up, and return the committed offsets of the mirror."""
        for _ in range(60):
            self.step()
        for producer in list(self.source.open):
            self.source.end(producer)
        while self.log.log_end < self.source.log_end:
            self.fetch()
        assert self.log.last_stable == self.source.log_end
        expected = sorted(stored_offsets(self.log) & self.source.committed)
        assert consume(self.log) == expected
        assert self.source.held() <= set(expected)
        assert self.expires or not self.log.gaps
        return expected


def check_recovery_from_logs(root, expected):
    """Kafka and tierd derive the transaction indexes from the markers."""
    for pattern in ("*/*.txnindex", "*/*.snapshot", "*checkpoint", ".kafka_cleanshutdown"):
        for path in (root / "data").glob(pattern):
            path.unlink()
    directory = DataDirectory(root, replace(SETTINGS, cleanup_policy=frozenset({"compact"}))).open()
    try:
        assert directory.logs[TP].first_open is None
        assert consume(directory.logs[TP]) == expected
    finally:
        directory.close(clean=False)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20, 36))
def test_consumers_get_exactly_the_committed_records(tmp_path, seed):
    run = Run(tmp_path / "mirror", seed, expires=seed % 2)
    try:
        expected = run.finish()
    finally:
        run.directory.close(clean=False)
    check_recovery_from_logs(run.root, expected)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(8, in_ci=4))
def test_archive_verifies_and_restores_the_same_records(tmp_path, seed):
    run, clock = Run(tmp_path / "mirror", seed, expires=seed % 2), FakeClock()
    store = MemoryStore(clock)

    async def upload(view):
        harness = TiererHarness(tmp_path, store, clock)
        try:
            harness.local.views[view.id] = view
            topic = topic_of(view, cleanup_policy="compact")
            await harness.open(run_identity(), topics=(topic,), local_epoch=run.epoch)
            await harness.copy()
            await harness.tierer.publish_head(view.id)
        finally:
            await harness.close()

    try:
        expected, gaps = run.finish(), run.log.gaps
        run.log.roll()
        run.flush()
        asyncio.run(upload(run.log.view()))
    finally:
        run.directory.close(clean=False)
    bucket = Bucket(store, KEYS, "memory:")
    report = VerifyHarness(bucket)()
    failures = merge_spans((start, stop) for verdict, start, stop in verdicts(report) if verdict is Verdict.FAILURE)
    assert tuple(failures) == gaps, reasons(report)
    restore = RestoreHarness(bucket, tmp_path)
    restore()
    (tmp_path / "kafka").mkdir()
    restore.target.rename(tmp_path / "kafka" / "data")
    check_recovery_from_logs(tmp_path / "kafka", expected)
