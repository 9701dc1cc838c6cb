"""`tierd import` of many partitions and segments: concurrency, commit order and the number of requests."""

import contextlib
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kit.builders.kafka_log_dirs import ImportHarness, expected, write_partition
from tierd.reader.listing import folders
from tierd.remote.errors import RequestRefused
from tierd.remote.stores.file.store import FileStore
from tierd.tiering.upload import index_files


@pytest.fixture
def importer(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> ImportHarness:
    return ImportHarness(capsys, tmp_path)


def before(monkeypatch: pytest.MonkeyPatch, owner: object, name: str, hook: Callable[[Any], object]) -> None:
    """Call *hook* with the second argument of each call of a function, which for a store is the key."""
    real = getattr(owner, name)

    def call(first: Any, second: Any, *args: Any, **kwargs: Any) -> Any:
        hook(second)
        return real(first, second, *args, **kwargs)

    monkeypatch.setattr(owner, name, call)


def write_partitions(importer: ImportHarness, count: int) -> None:
    for number in range(count):
        write_partition(importer.source, f"orders-{number}", (0, 3))


def test_partitions_are_uploaded_together_and_share_a_listing(
    importer: ImportHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_partitions(importer, 6)
    sending, listed, read = threading.Barrier(6, timeout=30), [], []
    before(monkeypatch, FileStore, "put", lambda key: key.endswith(".log") and sending.wait())
    before(monkeypatch, FileStore, "list", listed.append)
    before(monkeypatch, FileStore, "get_with_info", read.append)
    code, report = importer.run()
    assert (code, report["segments"]) == (0, 6)
    assert sum(prefix.startswith("orders-") for prefix in listed) == 1
    assert not [key for key in read if key.startswith(("tierd/partitions/", "tierd/ids/"))]


def test_shared_listings_find_the_missing_object_of_every_partition(
    importer: ImportHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(folders, "PAGE_SEGMENTS", 5)
    write_partitions(importer, 12)

    def lose_indexes(key: str) -> None:
        if key.endswith(".rsm-manifest") and "/10/" not in key:
            (importer.bucket / key).with_suffix(".indexes").unlink()

    before(monkeypatch, FileStore, "put", lose_indexes)
    code, report = importer.run()
    assert (code, [row["partition"] for row in report["left"]]) == (1, [*range(10), 11])


def test_only_the_listing_of_its_own_folder_proves_that_an_object_is_missing(
    importer: ImportHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the import would replace intact segments, possibly with compacted ones."""
    monkeypatch.setattr(folders, "PAGE_SEGMENTS", 5)
    write_partitions(importer, 12)
    assert importer.run()[0] == 0
    real = FileStore.list

    def list_whole_folders(store: FileStore, prefix: str, start_after=None) -> Any:
        return iter(()) if prefix.endswith("/1") else real(store, prefix, start_after)

    monkeypatch.setattr(FileStore, "list", list_whole_folders)
    code, report = importer.run()
    assert (code, report["segments"]) == (0, 0)


def test_partitions_that_a_truncated_shared_listing_lacks_are_listed_alone(
    importer: ImportHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(folders, "_MAX_SHARED_KEYS", 3)
    write_partitions(importer, 3)
    listed: list[str] = []
    before(monkeypatch, FileStore, "list", listed.append)
    assert importer.run()[0] == 0
    assert sorted(prefix.partition("/")[2] for prefix in listed if prefix.startswith("orders-")) == ["", "1/", "2/"]


def test_copy_threads_is_an_upper_limit(importer: ImportHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    write_partitions(importer, 2)
    write_partition(importer.source, "long-0", range(6))
    second, overlapped = threading.Barrier(2), []

    def send(key: str) -> None:
        if key.endswith(".log"):
            second.reset() if second.broken else None
            with contextlib.suppress(threading.BrokenBarrierError):
                overlapped.append(second.wait(0.1))

    before(monkeypatch, FileStore, "put", send)
    assert importer.run("--set", "remote.copy.threads=1")[0] == 0
    assert not overlapped


def test_segments_are_sent_ahead_and_committed_in_order_up_to_a_failure(
    importer: ImportHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_partition(importer.source, "orders-0", range(7))
    sending, committed = threading.Barrier(5, timeout=30), []
    sent: set[int] = set()

    def put(key: str) -> None:
        base = int(key.rpartition("/")[2][:20]) if key.startswith("orders-") else None
        if key.endswith(".rsm-manifest"):
            committed.append(base)
        if key.endswith(".log") and base and base not in sent:
            sent.add(base)
            sending.wait()
        if key.endswith(".log") and base == 3:
            raise RequestRefused(key, "AccessDenied", "denied")

    with monkeypatch.context() as patch:
        before(patch, FileStore, "put", put)
        assert importer.run()[0] != 0
    assert committed == [0, 1, 2]
    code, report = importer.run()
    assert (code, report["segments"]) == (0, 3)
    assert importer.restored() == {"orders-0": expected(range(6))}


def test_missing_snapshots_are_rebuilt_in_one_pass(importer: ImportHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    write_partition(importer.source, "orders-0", range(5))
    replayed: list[int] = []
    before(monkeypatch, index_files, "_replay", lambda segment: replayed.append(segment.base))
    assert importer.run()[0] == 0
    assert replayed == [0, 1, 2, 3]
