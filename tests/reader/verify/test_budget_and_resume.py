"""Verification budgets, samples, and resuming from a checkpoint."""

from dataclasses import replace
from pathlib import Path

import pytest

from kit.harnesses.own_tierer import TiererHarness
from kit.harnesses.verify import DEEP, VerifyHarness, flip, replaced, verdicts, with_copy
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.verify.checkpoint import Budget, CountedStore, load_checkpoint, save_checkpoint
from tierd.reader.verify.findings import Verdict, is_in_sample
from tierd.reader.verify.verifier import EmptyBucket
from tierd.remote.errors import RequestRefused
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket
from tierd.storage.fs.posix_disk import PosixDisk


def test_run_stops_at_its_budget_and_later_runs_finish_the_pass(tmp_path: Path) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        replaced(harness.store, rows[0].log_key, flip)
        offsets = []
        for _ in range(100):
            report = verify(budget=Budget(bytes=rows[0].size_bytes * 5 // 2), threads=2)
            assert report.verdict is Verdict.FAILURE, "the findings of earlier runs are included"
            if report.complete:
                break
            assert report.checkpoint.cursor is not None
            offsets.append(report.checkpoint.cursor.offset)
            assert verdicts(report)[-1][2] == report.checkpoint.cursor.offset
        assert report.complete
        assert offsets == sorted(set(offsets))
        assert 1 < len(offsets) < len(rows)
        (partition,) = report.checkpoint.reports
        assert partition.looked_into == len(rows)
        assert verdicts(report)[-1] == (Verdict.OK, verdicts(report)[-1][1], rows[-1].next_base)

    with_copy(tmp_path, work)


def test_smallest_budget_still_makes_progress(tmp_path: Path) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        runs = 0
        while not (report := verify(budget=Budget(requests=1))).complete:
            runs += 1
            assert runs <= len(rows)
        assert runs == len(rows) - 1
        assert report.verdict is Verdict.OK

    with_copy(tmp_path, work)


def test_successive_samples_cover_all_segments(tmp_path: Path) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        read = set()
        harness.store.before = lambda operation, key: read.add(key) if key.endswith(".log") else None
        checked = [verify(replace(DEEP, percent=25.0)).checkpoint.reports[0].looked_into for _ in range(4)]
        assert read == {row.log_key for row in rows}
        sampled = [sum(is_in_sample(row.segment_id, 25.0, turn) for row in rows) for turn in range(4)]
        assert sum(sampled) == len(rows)
        assert checked == [max(count, 1) for count in sampled]
        assert verify.checkpoint is not None
        assert verify.checkpoint.turn == 3

    with_copy(tmp_path, work)


def test_checkpoint_keeps_the_progress_when_the_bucket_becomes_unavailable(tmp_path: Path) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        def fail_third_segment(operation: str, key: str) -> None:
            if key == rows[2].log_key:
                raise RemoteUnavailable("S3 503")

        harness.store.before = fail_third_segment
        with pytest.raises(RemoteUnavailable):
            verify(threads=1)
        assert verify.checkpoint is not None
        assert verify.checkpoint.cursor is not None
        assert verify.checkpoint.cursor.offset == rows[1].next_base
        harness.store.before = lambda operation, key: None
        report = verify()
        assert report.complete
        assert verdicts(report) == [(Verdict.OK, 0, rows[-1].next_base)]

    with_copy(tmp_path, work)


def test_checkpoint_round_trips_through_a_file(tmp_path: Path) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        harness.store.delete([rows[0].log_key])
        replaced(harness.store, rows[1].log_key, flip)
        verify(budget=Budget(requests=20))
        assert verify.checkpoint is not None
        file = tmp_path / "verify.json"
        assert load_checkpoint(file) is None
        save_checkpoint(PosixDisk(), file, verify.checkpoint)
        assert load_checkpoint(file) == replace(verify.checkpoint, has_kinds=True)
        file.write_bytes(b"{")
        with pytest.raises(CorruptFile):
            load_checkpoint(file)

    with_copy(tmp_path, work)


def test_counted_store_refuses_writes(tmp_path: Path) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        before = harness.objects()
        store = CountedStore(harness.store)
        with pytest.raises(RequestRefused):
            store.put("p/x", b"", crc32c=0)
        with pytest.raises(RequestRefused):
            store.begin_upload("p/x")
        with pytest.raises(RequestRefused):
            store.delete([rows[0].log_key])
        with pytest.raises(RequestRefused):
            store.abort_upload("p/x", "1")
        assert harness.objects() == before
        assert list(store.list_uploads("p/")) == []
        assert store.now_ms() == harness.clock.now_ms()
        assert store.cost.requests == 1

    with_copy(tmp_path, work)


def test_empty_prefix_is_an_error(tmp_path: Path) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        with pytest.raises(EmptyBucket, match="no tierd archive and no segments"):
            VerifyHarness(Bucket(harness.store, Keys("q/"), "memory:q/"))()

    with_copy(tmp_path, work)
