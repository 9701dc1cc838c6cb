"""A verification of a long partition has only a window of it in memory, and resumes in its middle."""

from dataclasses import replace

from kit.builders.long_partition import SEGMENTS, WINDOW, build_long_partition, record_selections
from kit.builders.small_partitions import RequestLog
from kit.harnesses.verify import DEEP, FRESH, VerifyHarness, verdicts
from tierd.reader.verify.checkpoint import Budget
from tierd.reader.verify.findings import Verdict


def test_runs_within_a_budget_read_each_segment_once(monkeypatch):
    log, entries = build_long_partition(monkeypatch)
    log.bucket.store.delete([log.key(entries[3]), log.key(entries[30])])
    sizes, requests, verify = record_selections(monkeypatch), RequestLog(log.bucket.store), VerifyHarness(log.bucket)
    offsets = []
    while not (report := verify(DEEP, budget=Budget(requests=70))).complete:
        offsets.append(report.checkpoint.cursor.offset)
    assert len(offsets) > 1
    assert offsets == sorted(set(offsets))
    assert [found[1:] for found in verdicts(report) if found[0] is Verdict.FAILURE] == [(6, 8), (60, 62)]
    assert [count for key, count in requests.gets.items() if key.endswith(".log")] == [1] * (SEGMENTS - 2)
    assert max(sizes) <= WINDOW


def test_cursor_has_one_finding_for_consecutive_compacted_segments(monkeypatch):
    log, entries = build_long_partition(monkeypatch)
    log.write_head(6, [replace(entry, records=1) for entry in entries], compacted_below=2 * SEGMENTS)
    monkeypatch.setattr("tierd.reader.verify.verifier._SAVE_INTERVAL_MS", 0)
    monkeypatch.setattr("tierd.reader.verify.verifier.Verifier._ensure_sample", lambda *_: None)
    saved = []

    class Recording(VerifyHarness):
        def __setattr__(self, name, value):
            super().__setattr__(name, value)
            if name == "checkpoint" and value is not None and value.cursor is not None:
                saved.append(len(value.cursor.findings))

    assert verdicts(Recording(log.bucket)(replace(FRESH, percent=0.0))) == [(Verdict.WARNING, 0, 2 * SEGMENTS)]
    assert saved == [1] * SEGMENTS
