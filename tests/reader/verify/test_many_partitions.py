"""Verifying many partitions: parallel requests, their number, and results in a fixed order."""

import threading
from dataclasses import replace

import pytest

from kit.builders.aiven_buckets import KEYS
from kit.builders.small_partitions import RequestLog, small_partitions
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.verify import VerifyHarness, flip, replaced
from tierd.base.errors import RemoteUnavailable
from tierd.reader.verify import verifier
from tierd.reader.verify.checkpoint import Budget
from tierd.reader.verify.findings import Verdict
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused, ObjectArchived
from tierd.remote.object_keys import Series
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority, current_priority


class DeniedByPolicy(AccessRefused):
    denied = True


def harness(store: MemoryStore) -> VerifyHarness:
    return VerifyHarness(Bucket(store, KEYS, "memory:"))


def log_keys(store: MemoryStore, partition: int) -> list[str]:
    return [info.key for info in store.list("") if f"/{partition}/" in info.key and info.key.endswith(".log")]


def test_partitions_are_verified_in_parallel_at_background_priority() -> None:
    store = small_partitions(12)
    barriers = {suffix: threading.Barrier(12, timeout=20) for suffix in ("json", "log")}
    priorities = set()

    def wait_for_the_others(operation: str, key: str) -> None:
        priorities.add(current_priority())
        if key not in (KEYS.archive, KEYS.coverage) and (barrier := barriers.get(key.rpartition(".")[2])):
            barrier.wait()

    store.before = wait_for_the_others
    report = harness(store)(threads=None)
    assert [(item.partition, item.looked_into) for item in report.checkpoint.reports] == [(n, 1) for n in range(12)]
    assert (report.verdict, priorities) == (Verdict.OK, {Priority.BACKGROUND})


def test_small_partitions_share_a_listing_and_each_object_is_read_once() -> None:
    store = small_partitions(30)
    requests = RequestLog(store)
    assert harness(store)(threads=None).verdict is Verdict.OK
    assert requests.lists == 14
    assert list(requests.gets.values()) == [1] * (2 + 4 * 30)


@pytest.mark.parametrize(
    ("operation", "error"),
    [
        ("list", DeniedByPolicy("denied")),
        ("get_with_info", DeniedByPolicy("denied")),
        ("get_with_info", ObjectArchived("key", "InvalidObjectState", "archived")),
    ],
)
def test_backup_that_is_denied_or_in_glacier_is_a_warning(operation: str, error: Exception) -> None:
    store = small_partitions(2)
    store.keep(KEYS.numbered(Series.ACCESS, 1, 1), b"", None)

    def refuse(called: str, key: str) -> None:
        if called == operation and key.startswith(KEYS.numbered_folder(Series.ACCESS)):
            raise error

    store.before = refuse
    report = harness(store)(threads=None)
    assert (report.verdict, len(report.checkpoint.reports)) == (Verdict.WARNING, 2)
    assert report.warnings == (f"{KEYS.numbered_folder(Series.ACCESS)} was not checked: {error}",)


@pytest.mark.parametrize("operation", ["list", "get_with_info"])
def test_missing_credentials_end_the_check_of_a_backup(operation: str) -> None:
    store = small_partitions(1)
    store.keep(KEYS.numbered(Series.ACCESS, 1, 1), b"", None)

    def refuse(called: str, key: str) -> None:
        if called == operation and key.startswith(KEYS.numbered_folder(Series.ACCESS)):
            raise AccessRefused("expired")

    store.before = refuse
    with pytest.raises(AccessRefused):
        harness(store)(threads=None)


def test_segment_committed_after_the_listing_of_its_topic_is_checked() -> None:
    store, grown = small_partitions(2), small_partitions(2, segments=2)
    replaced(grown, log_keys(grown, 0)[1], flip)

    def commit(operation: str, key: str) -> None:
        if key.endswith("/0.json"):
            store.before = lambda operation, key: None
            for info in grown.list(""):
                store.put(info.key, grown.get(info.key), crc32c=crc32c(grown.get(info.key)))

    store.before = commit
    reports = harness(store)(threads=1).checkpoint.reports
    assert [(item.verdict, item.looked_into) for item in reports] == [(Verdict.FAILURE, 2), (Verdict.OK, 2)]


@pytest.mark.parametrize("requests", [25, 100])
def test_budgeted_runs_keep_their_budget_and_add_up_to_a_single_run(requests: int) -> None:
    store = small_partitions(20, segments=2)
    expected = harness(store)(threads=None).checkpoint.reports
    verify, spent = harness(store), [0]
    while len(spent) < 50:
        report = verify(budget=Budget(requests=requests), threads=None)
        assert report.checkpoint.requests - spent[-1] <= requests + 1  # a partition's head and listing go together
        spent.append(report.checkpoint.requests)
        if report.complete:
            break
    assert len(spent) > 2
    assert report.checkpoint.reports == expected


@pytest.mark.parametrize("failing", ["head", "log"])
def test_cursor_never_passes_a_partition_that_could_not_be_read(failing: str) -> None:
    store = small_partitions(12)
    replaced(store, log_keys(store, 5)[0], flip)
    expected = harness(store)(threads=None).checkpoint
    suffix = "/5.json" if failing == "head" else log_keys(store, 5)[0]

    def fail(operation: str, key: str) -> None:
        if key.endswith(suffix):
            raise RemoteUnavailable("S3 503")

    store.before, verify = fail, harness(store)
    with pytest.raises(RemoteUnavailable, match="503"):
        verify(threads=None)
    assert [item.partition for item in verify.checkpoint.reports] == [0, 1, 2, 3, 4]
    store.before = lambda operation, key: None
    assert replace(verify(threads=None).checkpoint, requests=expected.requests, bytes=expected.bytes) == expected


def test_few_large_segments_are_checked_after_the_window_closes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verifier, "_MAX_BYTES_AHEAD", 0, raising=False)
    store, closed = small_partitions(1, segments=20), threading.Event()

    def close_window(operation: str, key: str) -> None:
        if key.endswith(".log") and not closed.wait(0.2):
            closed.set()

    store.before = close_window
    report = harness(store)(budget=Budget(is_open=lambda: not closed.is_set()), threads=None)
    assert not report.complete
    assert report.checkpoint.reports[0].looked_into <= 3
