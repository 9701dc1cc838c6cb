"""Archive mode follows the write-ahead log of a live bucket."""

import asyncio
import random
from contextlib import ExitStack, closing
from unittest.mock import patch

import pytest

from kit.harnesses.bucket import in_folder
from kit.harnesses.wal_recovery import WalArchive
from tierd.base.errors import DiskFull
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.bucket_poller import BucketPoller
from tierd.reader.inventory.partition_scanner import FOR_SERVING
from tierd.reader.wal import follower
from tierd.reader.wal.follower import WalFollower
from tierd.storage.fs.posix_disk import PosixDisk


class Following:
    def __init__(self, root):
        self.wal = WalArchive(in_folder(root / "bucket").bucket)
        self.state = root / "state"
        self.state.mkdir()
        self.follower = WalFollower(self.wal.bucket, self.state, PosixDisk())
        self.inventory = BucketInventory(self.follower.bucket, Catalog.open(self.state / "catalog.db"))

    def refresh(self):
        """Return the view of each partition."""
        with self.follower.refreshing():
            (topic,) = self.inventory.scan(depth=FOR_SERVING).values()
        return topic.partitions

    def list_downloads(self):
        store = self.wal.bucket.store
        with patch.object(store, "get", wraps=store.get) as get:
            self.refresh()
        return {call.args[0] for call in get.call_args_list if "tierd/wal/" in call.args[0]}

    def list_segments(self, log):
        return [item for item in self.inventory.catalog.in_range(log.part, 0, 2**62) if item.size_bytes]

    def read(self, log):
        return b"".join(self.follower.bucket.store.get(item.log_key) for item in self.list_segments(log))

    def read_files(self):
        return b"".join(path.read_bytes() for path in self.state.rglob("*.log"))

    def close(self):
        self.inventory.catalog.close()
        self.follower.close()


@pytest.fixture
def node(tmp_path):
    with closing(Following(tmp_path)) as following:
        yield following


def test_refresh_downloads_only_new_objects(node):
    wal = node.wal
    first = {wal.fill(), wal.fill()}
    assert node.list_downloads() == first
    second = {wal.fill(), wal.fill()}
    assert node.list_downloads() == second
    wal.roll(wal.logs[0])
    third = {wal.fill(), wal.fill()}
    assert node.list_downloads() == third
    assert node.list_downloads() == {max(third)}  # for the state
    assert [node.read(log) for log in wal.logs] == [log.read() for log in wal.logs]


def test_poll_sends_requests_only_for_the_partitions_that_have_changed(node):
    wal, store = node.wal, node.wal.bucket.store
    wal.fill()
    for log in wal.logs:
        wal.roll(log)
    wal.fill()
    idle, busy = wal.logs[:2]
    folder = f"-{idle.part.topic_id}/{idle.part.partition}"

    async def work():
        poller = BucketPoller(node.inventory, 60_000, forget=lambda _: None, wal=node.follower)
        await poller.open()
        await poller.rescan()

        async def list_requests():
            with ExitStack() as stack:
                methods = ("get", "get_with_info", "head", "list", "list_folders")
                mocks = [stack.enter_context(patch.object(store, name, wraps=getattr(store, name))) for name in methods]
                await poller.rescan()
            return [call.args[0] for mock in mocks for call in mock.call_args_list]

        assert len(await list_requests()) == 4
        busy.append(b"later")
        wal.write_object()
        assert [key for key in await list_requests() if folder in key] == []
        assert [node.read(log) for log in wal.logs] == [log.read() for log in wal.logs]

    asyncio.run(work())


def test_converted_segments_stay_readable_until_the_scan_has_replaced_them(node):
    for _ in range(2):
        node.wal.fill()
        node.refresh()
    node.wal.roll()
    log = node.wal.logs[0]
    with node.follower.refreshing():
        assert node.read(log) == log.read()
        node.inventory.scan()
    assert (node.read(log), len(node.list_segments(log)), node.read_files()) == (log.read(), 1, b"")


def test_transaction_ends_in_a_later_refresh(node):
    log = node.wal.logs[0]
    log.append(b"a")
    log.append(b"b", producer=7)
    node.wal.write_object()
    assert node.refresh()[0].last_stable == 1
    log.end_transaction(7, commits=False)
    node.wal.write_object()
    assert node.refresh()[0].last_stable == 3
    assert node.list_segments(log)[-1].layout.transaction is not None


def test_deleted_records_leave_the_state_directory(node):
    log = node.wal.logs[0]
    log.append(b"secret")
    node.wal.write_object()
    node.refresh()
    assert b"secret" in node.read_files()
    log.log_start = 1
    node.wal.fill()
    assert (node.refresh()[0].log_start, node.read(log)) == (1, log.read(1))
    assert b"secret" not in node.read_files()


def test_consumers_wait_for_a_lost_object_until_it_is_put_back(node):
    wal, store = node.wal, node.wal.bucket.store
    wal.fill()
    node.refresh()
    raw = store.get(lost := wal.fill())
    wal.fill()
    store.delete([lost])
    assert [(gap.start, gap.stop) for gap in node.refresh()[0].awaited] == [(1, 2)]
    wal._put(lost, raw)
    assert not node.refresh()[0].awaited
    assert node.read(wal.logs[0]) == wal.logs[0].read()


def test_end_offset_does_not_fall_while_the_wal_is_unreadable(node):
    node.wal.fill()
    node.refresh()
    node.wal.fill()
    with patch.object(follower, "convert_wal", side_effect=DiskFull("no space")):
        assert node.refresh()[0].log_end == 1
    assert "no space" in node.follower.error
    assert (node.refresh()[0].log_end, node.follower.error) == (2, None)


@pytest.mark.parametrize("seed", range(3))
def test_view_equals_the_logs_through_uploads_and_restarts(node, seed):
    rng, wal = random.Random(seed), node.wal
    for _ in range(25):
        for log in rng.sample(wal.logs, rng.randint(1, 2)):
            log.append(*[b"v"] * rng.randint(1, 3))
        wal.write_object()
        if rng.random() < 0.25:
            wal.roll(rng.choice(wal.logs))
        if rng.random() < 0.1:
            wal.claim()
        if rng.random() < 0.6:
            assert [view.log_end for view in node.refresh()] == [log.end for log in wal.logs]
            assert [node.read(log) for log in wal.logs] == [log.read() for log in wal.logs]
