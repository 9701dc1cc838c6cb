"""The tierer as a real child process, with a `file:` bucket and partitions that a real Kafka wrote."""

import asyncio
import os
import signal
import sys
from pathlib import Path
from threading import Event

import boto3
import pytest
from moto.server import ThreadedMotoServer

from kit.fakes.local_tier import FakeLocalTier
from kit.golden import golden
from kit.ports import free_ports
from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable, StartRefused
from tierd.base.ids import PartitionId, Uuid
from tierd.config.bucket import S3
from tierd.config.model import RemoteSettings
from tierd.config.topic_settings import TopicSettings
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import HeartbeatTimeouts, TiererClient
from tierd.daemon.tierer.sessions import OwnSession
from tierd.remote.format.claims import ClaimHolder
from tierd.remote.format.views import ClaimState, RemotePartition
from tierd.storage.view import LogSlice, PartitionView
from tierd.tiering.interface.command_results import CommandOutcome, CommandProgress
from tierd.tiering.interface.options import OpenRequest, RunIdentity, TiererOptions

pytestmark = pytest.mark.slow

SETTINGS = TopicSettings(index_interval_bytes=512, local_retention_ms=None)


def identity(directory_id: str = "d" * 22) -> RunIdentity:
    holder = ClaimHolder(directory_id=directory_id, machine_id="m", inode=1)
    return RunIdentity(holder=holder, host="here", incarnation=Uuid(os.urandom(16)))


def open_request(who: RunIdentity, *views: PartitionView, recover: bool = False) -> OpenRequest:
    return OpenRequest(views=views, topics=(), local_epoch=4, identity=who, may_take_over=recover, claimed=None)


class Daemon:
    """A tierer client, a fake broker and a bucket under one directory."""

    def __init__(
        self,
        root: Path,
        state: str = "state",
        remote: RemoteSettings | None = None,
        timeouts: HeartbeatTimeouts | None = None,
    ) -> None:
        self.root = root
        self.local = FakeLocalTier()
        options = TiererOptions(
            remote=remote or RemoteSettings(url=f"file:{root}/bucket"),
            state_dir=root / state,
            startup_timeout_ms=2_000,
            lock_wait_ms=1_000,
        )
        self.client = TiererClient(options, SystemClock(), timeouts=timeouts)
        self.local.changed = self.client.partition_changed

    async def open(self, who: RunIdentity, *, recover: bool = False):
        request = open_request(who, *self.local.views.values(), recover=recover)
        return await self.client.start(OwnSession(self.client, self.local, request))


async def restarted(client: TiererClient) -> None:
    """Wait until the current tierer has exited and its successor is open."""
    await client._child.exited.wait()
    await client.running.wait()


def content(got: LogSlice) -> bytes:
    data = b"".join(os.pread(span.fd, span.length, span.position) for span in got.spans)
    got.release()
    return data


async def read_closed_segments(client: TiererClient, view: PartitionView) -> bytes:
    """Read everything below the active segment, in several reads."""
    got, offset = b"", view.log_start
    while offset < view.active_base:
        part = await client.read(view.id, offset, max_bytes=100_000, stop=view.active_base, committed=False)
        if not part.length:
            break
        assert part.stop is not None
        offset = part.stop
        got += content(part)
    return got


def test_uploads_evicts_and_reads_back(tmp_path: Path) -> None:
    async def run() -> None:
        daemon = Daemon(tmp_path)
        views = [
            daemon.local.adopt(golden("kafka") / "clean" / name, tmp_path / "data", SETTINGS)
            for name in ("codec-none-0", "txn-0", "idempotent-0", "compacted-0")
        ]
        logs = {
            view.id: b"".join((view.directory / f"{one.base:020d}.log").read_bytes() for one in view.closed)
            for view in views
        }
        report = await daemon.open(identity())
        assert report.claim.state is ClaimState.HELD
        assert report.claim.epoch == 5
        assert all(report.remotes[view.id].copied_to is None for view in views)

        seen: list[CommandProgress] = []
        result = await daemon.client.run_command(m.copy(wait=True, timeout_ms=None, roll=False), seen.append)
        assert (result.outcome, result.left) == (CommandOutcome.DONE, ())
        assert seen
        for view in views:
            remote = daemon.client.remote_partition(view.id)
            assert remote is not None
            assert (remote.start, remote.copied_to) == (view.log_start, view.closed[-1].next_base)
            assert remote.size_bytes == len(logs[view.id])

        evicted = await daemon.client.call(m.evict(dry=False))
        assert evicted.outcome is CommandOutcome.DONE
        assert evicted.segments == sum(len(view.closed) for view in views)
        assert all(not daemon.local.views[view.id].closed for view in views)

        await daemon.client.heartbeat.refresh()
        assert daemon.client.last_download_ms == 0
        for view in views:
            assert await read_closed_segments(daemon.client, view) == logs[view.id]
            seed = await daemon.client.seed(view.id)
            assert seed.snapshot[:2] == b"\0\1"
            assert seed.leader_epochs.startswith(b"0\n")
        await daemon.client._ping()
        assert daemon.client.last_download_ms > 0
        rows = await daemon.client.status()
        assert {row.waiting.reason if row.waiting else None for row in rows.values()} <= {"active", None}
        await daemon.client.close()

    asyncio.run(run())


def test_killed_tierer_is_restarted_and_resumes_uploads(tmp_path: Path) -> None:
    async def run() -> None:
        daemon = Daemon(tmp_path)
        view = daemon.local.adopt(golden("kafka") / "clean" / "codec-none-0", tmp_path / "data", SETTINGS)
        report = await daemon.open(identity())
        assert daemon.client.pid is not None
        os.kill(daemon.client.pid, signal.SIGKILL)
        await restarted(daemon.client)
        assert daemon.client.restarts == 1
        assert daemon.client.claim == report.claim
        result = await daemon.client.call(m.copy(wait=True, timeout_ms=None, roll=False))
        assert result.outcome is CommandOutcome.DONE
        remote = daemon.client.remote_partition(view.id)
        assert remote is not None
        assert remote.copied_to == view.closed[-1].next_base
        await daemon.client.close()

    asyncio.run(run())


def test_unresponsive_tierer_is_killed_and_restarted(tmp_path: Path) -> None:
    async def run() -> None:
        short_timeouts = HeartbeatTimeouts(interval_ms=50, tick_ms=50, report_after_ms=200, kill_after_ms=10_000)
        daemon = Daemon(tmp_path, timeouts=short_timeouts)
        view = daemon.local.adopt(golden("kafka") / "clean" / "codec-none-0", tmp_path / "data", SETTINGS)
        report = await daemon.open(identity())
        hanging = daemon.client.pid
        assert hanging is not None
        assert daemon.client.problem is None
        os.kill(hanging, signal.SIGSTOP)
        copying = asyncio.ensure_future(daemon.client.call(m.copy(wait=True, timeout_ms=None, roll=False)))
        with pytest.raises(RemoteUnavailable):
            await copying
        await restarted(daemon.client)
        assert daemon.client.restarts == 1
        assert daemon.client.pid != hanging
        assert (daemon.client.claim, daemon.client.problem) == (report.claim, None)
        assert (await daemon.client.call(m.copy(wait=True, timeout_ms=None, roll=False))).outcome is CommandOutcome.DONE
        remote = daemon.client.remote_partition(view.id)
        assert remote is not None
        assert remote.copied_to == view.closed[-1].next_base
        await daemon.client.close()

    asyncio.run(run())


@pytest.mark.full
def test_second_startup_finds_earlier_uploads_with_or_without_the_catalog(tmp_path: Path) -> None:
    async def run() -> None:
        first = Daemon(tmp_path)
        view = first.local.adopt(golden("kafka") / "clean" / "codec-none-0", tmp_path / "data", SETTINGS)
        await first.open(identity())
        await first.client.call(m.copy(wait=True, timeout_ms=None, roll=False))
        await first.client.close()
        for state in ("state", "another"):
            again = Daemon(tmp_path, state)
            again.local.views[view.id] = view
            report = await again.open(identity())
            assert report.claim.state is ClaimState.HELD
            assert report.remotes[view.id].copied_to == view.closed[-1].next_base
            assert report.remotes[view.id].size_bytes == sum(one.size_bytes for one in view.closed)
            await again.client.close()

    asyncio.run(run())


@pytest.mark.full
def test_foreign_claim_refuses_startup_unless_recovering(tmp_path: Path) -> None:
    async def run() -> None:
        first = Daemon(tmp_path)
        view = first.local.adopt(golden("kafka") / "clean" / "codec-none-0", tmp_path / "data", SETTINGS)
        await first.open(identity())
        await first.client.call(m.copy(wait=True, timeout_ms=None, roll=False))

        other = Daemon(tmp_path, "other")
        other.local.views[view.id] = view
        with pytest.raises(StartRefused, match="here"):
            await other.open(identity("x" * 22))
        empty = Daemon(tmp_path, "empty")
        with pytest.raises(StartRefused, match="--recover"):
            await empty.open(identity("y" * 22))

        taker = Daemon(tmp_path, "taker")
        report = await taker.open(identity("y" * 22), recover=True)
        assert report.claim.epoch == 7  # the fence took 6
        assert report.remotes[view.id].copied_to == view.closed[-1].next_base

        result = await first.client.call(m.evict(dry=False))
        assert result.outcome is CommandOutcome.LOST
        assert first.local.claims[-1].state is ClaimState.LOST
        assert first.local.views[view.id].closed == view.closed
        await first.client.close()
        await taker.client.close()

    asyncio.run(run())


@pytest.mark.full
def test_claim_is_pending_until_the_bucket_is_reachable(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    server = ThreadedMotoServer("127.0.0.1", port, verbose=False)
    s3 = S3(endpoint=f"http://127.0.0.1:{port}", region="us-east-1", access_key_id="a", secret_access_key="b")

    async def run() -> None:
        daemon = Daemon(tmp_path, remote=RemoteSettings(url="s3://archive/p/", s3=s3, request_timeout_ms=500))
        view = daemon.local.adopt(golden("kafka") / "clean" / "codec-none-0", tmp_path / "data", SETTINGS)
        report = await daemon.open(identity())
        assert (report.claim.state, report.claim.epoch) == (ClaimState.PENDING, 1_005)
        assert report.waiting == (view.id,)
        assert (
            await daemon.client.call(m.copy(wait=True, timeout_ms=None, roll=False))
        ).outcome is CommandOutcome.UNAVAILABLE
        rows = await daemon.client.status()
        assert [row.waiting.reason for row in rows.values() if row.waiting] == ["claim"] * len(rows)
        await asyncio.to_thread(server.start)
        await asyncio.to_thread(make_bucket, s3)
        await daemon.local.until(lambda: daemon.client.claim.state is ClaimState.HELD)
        assert daemon.client.claim.epoch == 1_005
        assert daemon.local.claims[-1].state is ClaimState.HELD
        assert (await daemon.client.call(m.copy(wait=True, timeout_ms=None, roll=False))).outcome is CommandOutcome.DONE
        assert daemon.local.remotes[view.id].copied_to == view.closed[-1].next_base
        await daemon.client.close()
        server.stop()

    asyncio.run(run())


def make_bucket(s3: S3) -> None:
    client = boto3.client(
        "s3",
        endpoint_url=s3.endpoint,
        region_name=s3.region,
        aws_access_key_id=s3.access_key_id,
        aws_secret_access_key=s3.secret_access_key,
    )
    client.create_bucket(Bucket="archive")
    client.close()


_BURST_TIERER = """
import pathlib, socket, sys
from tierd.base.ids import PartitionId, Uuid
from tierd.ipc.rpc import pack, unpack
from tierd.remote.format.views import Claim, ClaimState, RemotePartition
from tierd.daemon.tierer import messages as m
from tierd.tiering.interface.options import OpenReport

sock = socket.socket(fileno=int(sys.argv[sys.argv.index("--fd") + 1]))
sock.setblocking(True)
part = PartitionId(Uuid(bytes(16)), 0)
before, behind = (
    RemotePartition(id=part, start=0, copied_to=end, log_start=0, size_bytes=1, leader_epoch=1) for end in (5, 10)
)

def notification(message):
    return pack(message.name, 0, message[1:])

while packet := sock.recv(65536):
    kind, call_id, _ = unpack(packet[1:])
    messages = [pack("reply", call_id, None)]
    if kind == "open_bucket":
        pending, held = (Claim(state=state, epoch=5) for state in (ClaimState.PENDING, ClaimState.HELD))
        report = OpenReport(claim=pending, remotes={part: before}, topics=())
        messages = [
            notification(m.remote_changed(before)),
            pack("reply", call_id, report),
            notification(m.remote_changed(behind)),
            notification(m.claim_changed(held)),
        ]
    for message in messages:
        sock.send(bytes(1) + message)
    if kind == "open_bucket":
        pathlib.Path(sys.argv[1]).touch()
"""


def test_notifications_right_after_the_open_reply_override_it(tmp_path: Path) -> None:
    """Otherwise a claim that the reply reports as pending would stay pending, and its partitions would never open."""
    sent_marker = tmp_path / "said"

    class BlockingLocalTier(FakeLocalTier):
        def remote_changed(self, remote: RemotePartition) -> None:
            """Block the broker's event loop until all messages have been sent."""
            while not sent_marker.exists():
                Event().wait(0.01)
            super().remote_changed(remote)

    async def run() -> None:
        options = TiererOptions(remote=RemoteSettings(url=f"file:{tmp_path}/bucket"), state_dir=tmp_path)
        command = (sys.executable, "-c", _BURST_TIERER, str(sent_marker))
        client = TiererClient(options, SystemClock(), command=command)
        report = await client.start(OwnSession(client, BlockingLocalTier(), open_request(identity())))
        assert report.claim.state is ClaimState.PENDING
        assert client.claim.state is ClaimState.HELD
        remote = client.remote_partition(PartitionId(Uuid(bytes(16)), 0))
        assert remote is not None
        assert remote.copied_to == 10
        await client.close()

    asyncio.run(asyncio.wait_for(run(), 60))


def test_stopping_tierer_is_unavailable_rather_than_failed(tmp_path: Path) -> None:
    """`GET /metrics` requests the status, and may arrive at any point of the shutdown."""

    async def run() -> None:
        (tmp_path / "bucket").mkdir()
        options = TiererOptions(remote=RemoteSettings(url=f"file:{tmp_path}/bucket"), state_dir=tmp_path)
        client = TiererClient(options, SystemClock())
        await client.start(OwnSession(client, FakeLocalTier(), open_request(identity())))
        closing, requests = asyncio.create_task(client.close()), []
        while not closing.done():
            requests.append(asyncio.create_task(client.query_upload_status()))
            await asyncio.wait([closing], timeout=0.001)
        results = await asyncio.gather(*requests, return_exceptions=True)
        assert {type(result) for result in results} - {dict} == {RemoteUnavailable}

    asyncio.run(asyncio.wait_for(run(), 60))
