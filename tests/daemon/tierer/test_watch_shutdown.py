"""Shutdown of a tierer that was assembled for watch mode."""

import asyncio
import socket
import threading
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from kit.fakes.memory_store import MemoryStore
from kit.golden import golden
from kit.harnesses.watched_replica import WatchedReplica, with_watched_replica
from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.config.model import RemoteSettings
from tierd.daemon.tierer import process as resources
from tierd.daemon.tierer import watch as watch_mode
from tierd.daemon.tierer.process import TiererProcess
from tierd.ipc.child_process import STOP_TIMEOUT_S
from tierd.ipc.rpc import RpcPeer
from tierd.remote.format.heads import read_head
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.interface.options import TiererOptions, WatchOptions
from tierd.watch.leader.leader_takeover import Term
from tierd.watch.watch_tierer import WatchTierer

KEYS = Keys("p/")
PART = PartitionId(Uuid(b"t" * 16), 0)

Assemble = Callable[[], Awaitable[TiererProcess]]


class ClosableStore(MemoryStore):
    """Like an S3 store, `close` fails the requests in progress and all later ones."""

    def __init__(self) -> None:
        super().__init__(SystemClock())
        self.closed = threading.Event()
        self.hangs = False
        self.before = self._fail_if_closed

    def _fail_if_closed(self, operation: str, key: str) -> None:
        if self.closed.wait(60 if self.hangs else 0):
            raise RemoteUnavailable("the store is closed")

    def close(self) -> None:
        self.closed.set()


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> ClosableStore:
    store = ClosableStore()
    monkeypatch.setattr(resources, "open_store", lambda url, *_, **__: Bucket(store, KEYS, url))
    return store


@pytest.fixture
def options(tmp_path: Path) -> Iterator[TiererOptions]:
    log_dir = tmp_path / "data"
    log_dir.mkdir()
    (log_dir / "meta.properties").write_bytes((golden("kafka") / "final" / "meta.properties").read_bytes())
    with socket.socket() as offline_cluster:
        offline_cluster.bind(("127.0.0.1", 0))
        watch = WatchOptions(
            log_dirs=(log_dir,),
            pin_dirs=(tmp_path / "pins",),
            pin_by_links=True,
            pin_max_bytes=None,
            include=("*",),
            exclude=(),
            rescan_ms=100,
            client={"bootstrap.servers": f"127.0.0.1:{offline_cluster.getsockname()[1]}"},
        )
        yield TiererOptions(
            remote=RemoteSettings(url="file:/memory"), state_dir=tmp_path / "state", node_id=1, watch=watch
        )


@pytest.fixture
def assemble_with_dirty_head(options: TiererOptions, monkeypatch: pytest.MonkeyPatch) -> Assemble:
    tierers: list[WatchTierer] = []

    def create_tierer(*args: Any, **kwargs: Any) -> WatchTierer:
        tierers.append(WatchTierer(*args, **kwargs))
        return tierers[-1]

    async def assemble() -> TiererProcess:
        rpc = RpcPeer("the broker", lambda body, fds: None, RemoteUnavailable)
        process = TiererProcess(
            rpc, watch_mode.assemble_watch_mode, SystemClock(), PosixDisk(), lambda error: pytest.fail(repr(error))
        )
        await watch_mode.assemble_watch_mode(process, options)
        (tierer,) = tierers
        await tierer.join_archive()
        tierer.leadership.ownership.terms[PART] = Term(3, (), None)
        tierer.context.catalog.ensure_partition(PART, "orders")
        tierer.context.catalog.mark_head_dirty(PART)
        return process

    monkeypatch.setattr(watch_mode, "WatchTierer", create_tierer)
    return assemble


def test_pending_heads_are_written_before_the_store_is_closed(
    store: ClosableStore, assemble_with_dirty_head: Assemble
) -> None:
    async def run() -> None:
        process = await assemble_with_dirty_head()
        await process.cleanup.aclose()

    asyncio.run(run())
    assert store.closed.is_set()
    store.closed.clear()
    stored = read_head(store, KEYS, "orders", PART.topic_id, 0)
    assert stored is not None
    assert stored.head.epoch == 3


@with_watched_replica()
async def test_jobs_can_use_their_threads_during_the_last_metadata_writes(watched: WatchedReplica) -> None:
    watched.tierer.publisher.flush_on_shutdown = watched.tierer.pipeline.run_once
    await watched.restart()


@pytest.mark.slow
def test_unresponsive_bucket_does_not_delay_shutdown_beyond_the_stop_timeout(
    store: ClosableStore, assemble_with_dirty_head: Assemble
) -> None:
    async def run() -> None:
        process = await assemble_with_dirty_head()
        store.hangs = True
        await asyncio.wait_for(process.cleanup.aclose(), STOP_TIMEOUT_S)

    asyncio.run(run())
    assert store.closed.is_set()
