"""The listing of `tierd cost` divides large topics, and resumes."""

from dataclasses import replace

import pytest

from kit.builders.aiven_buckets import KEYS
from kit.builders.small_partitions import RequestLog, small_partitions
from kit.fakes.clock import FakeClock
from tierd.base.errors import RemoteUnavailable
from tierd.config.topic_settings import DAY_MS
from tierd.remote.stores.factory import Bucket
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.costs.report import ClassLister, load_progress, save_progress


def count_objects(store, saved=None, save=lambda _: None):
    usage = ClassLister(Bucket(store, KEYS, "memory:"), FakeClock(), save, lambda *_: None).run(saved)
    return sum(row.objects for row in usage)


def test_small_topic_takes_one_listing():
    requests = RequestLog(store := small_partitions(5))
    assert (count_objects(store), requests.lists) == (15, 2)


def test_interrupted_listing_resumes(tmp_path, monkeypatch):
    monkeypatch.setattr("tierd.tiering.costs.report._MAX_SHARED_OBJECTS", 4)
    monkeypatch.setattr("tierd.tiering.costs.report._FOLDERS_IN_FLIGHT", 1)
    store, path = small_partitions(5), tmp_path / "progress"

    def fail(_, key):
        if key.endswith("/3/"):
            raise RemoteUnavailable("down")

    store.before = fail
    with pytest.raises(RemoteUnavailable):
        count_objects(store, load_progress(path), lambda progress: save_progress(PosixDisk(), path, progress))
    saved = load_progress(path)
    outdated = replace(saved, started_ms=saved.started_ms - DAY_MS)
    for progress, folders in ((saved, 2), (outdated, 5), (replace(saved, url="file:other"), 5)):
        requests = RequestLog(store)
        assert (count_objects(store, progress), requests.lists) == (15, 3 + folders)


def test_progress_is_reported_before_a_folder_is_finished(monkeypatch):
    monkeypatch.setattr("tierd.tiering.costs.report._OBJECTS_PER_REPORT", 10)
    reports, bucket = [], Bucket(small_partitions(5), KEYS, "memory:")
    ClassLister(bucket, FakeClock(), lambda _: None, lambda *counts: reports.append(counts)).run(None)
    assert reports == [(0, 1, 10), (1, 1, 15)]
