"""The life cycle of an archive on real S3 servers, and on emulated providers in front of MinIO."""

import json
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from kit.clients import traffic
from kit.fault_injection.http_message import Message
from kit.fault_injection.s3_providers import PROVIDERS, BackblazeB2, ErrorResponse, Provider
from kit.fault_injection.s3_proxy import s3_fault_proxy
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import BucketFixture, find_orphans, in_s3
from kit.harnesses.cli import tierd
from kit.servers import ceph
from kit.servers.daemon import UNCOMPRESSED, Daemon
from tierd.base.ids import Uuid
from tierd.remote.object_keys import ObjectKind, SegmentName

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

OPT_IN = "remote.s3.allow.unconditional.writes=true"
SETTINGS = (
    "remote.part.bytes=5MiB",
    "remote.head.interval.ms=100",
    "log.retention.check.interval.ms=500",
    "tierd.delete.delay.ms=0",
)
NO_CRC = {"CRC-32C stored", "CRC-32C verified", "CRC-32C of parts"}
NO_CONDITIONS = {"create if absent", "compare and swap"}
MISSING = {"rgw": NO_CRC, "r2": {"CRC-32C of parts"}, "gcs": NO_CRC | NO_CONDITIONS, "b2": NO_CRC | NO_CONDITIONS}


class Backdated(Provider):
    """Lists everything as written in 2020, so that the sweep's minimum age has passed."""

    def __init__(self, provider: Provider | None) -> None:
        self._provider = provider

    def on_request(self, request: Message) -> Message:
        return request if self._provider is None else self._provider.on_request(request)

    def on_response(self, request: Message, response: Message) -> Message:
        if self._provider is not None:
            response = self._provider.on_response(request, response)
        body = re.sub(rb"<(LastModified|Initiated)>\d{4}-\d\d-\d\d", rb"<\1>2020-01-01", response.body)
        return Message(response.first, response.headers, body)


@contextmanager
def daemon_on(data: Path, remote_bucket: BucketFixture, *flags: str) -> Iterator[Daemon]:
    """Not started yet; killed at the end."""
    sets = [word for setting in SETTINGS for word in ("--set", setting)]
    daemon = Daemon(
        data, remote_bucket.url, None, (*sets, UNCOMPRESSED, *remote_bucket.set_args, *flags), remote_bucket.env
    )
    try:
        yield daemon
    finally:
        daemon.kill()


def missing_features(daemon: Daemon) -> set[str]:
    """From `status`, once the probe has finished."""
    daemon_ops.until("the probe's report", lambda: "bucket: multipart: yes" in daemon.log.read_text())
    return {note.partition(": no: ")[0] for note in daemon.status()["bucket"]["notes"] if ": no: " in note}


@pytest.fixture
def life_cycle(tmp_path, capsys, monkeypatch):
    def run(server, name, missing, provider=None, flags=()):
        for variable, value in server.env.items():
            monkeypatch.setenv(variable, value)
        direct = in_s3(server, f"life-cycle-{name}")
        with closing(direct.bucket.store), s3_fault_proxy(server.endpoint, provider=provider) as proxy:
            remote_bucket = direct if provider is None else direct.via_proxy(proxy.endpoint)
            with daemon_on(tmp_path / "first", remote_bucket, *flags) as daemon:
                sent, originals = copy_evict_and_expire(daemon.start(), remote_bucket)
                assert missing_features(daemon) == missing
                assert daemon.stop() == 0

            remote = ["--remote", remote_bucket.url, *remote_bucket.set_args]
            verified = tierd(capsys, "verify", "--deep", *remote)
            assert (verified.code, verified.out.splitlines()[0]) == (0, f"kept-0: OK: offsets 0 to {len(sent) - 1}")
            assert tierd(capsys, "restore", "--to", tmp_path / "restored", *remote).code == 0
            for file, content in originals.items():
                assert (tmp_path / "restored" / "kept-0" / file).read_bytes() == content

            proxy.provider = Backdated(provider)
            recovery = "--recover", "--take-over"
            with daemon_on(tmp_path / "second", direct.via_proxy(proxy.endpoint), *recovery, *flags) as daemon:
                sweep(daemon.start(), direct, capsys)
                daemon_ops.read_back(daemon, "kept", sent)
                assert daemon.stop() == 0

    return run


def copy_evict_and_expire(
    daemon: Daemon, remote_bucket: BucketFixture
) -> tuple[list[traffic.Message], dict[str, bytes]]:
    """Archive a multipart and a single-part segment, and let another topic expire. Returns records and files."""
    sent = daemon_ops.fill(daemon, "kept", 7)
    daemon_ops.fill(daemon, "expired", 1)
    daemon_ops.copy(daemon, roll=True)
    sent += daemon_ops.fill(daemon, "kept", 1, start=len(sent))
    daemon_ops.copy(daemon, roll=True)
    originals = {file.name: file.read_bytes() for file in (daemon.data / "kept-0").glob("*.log") if file.stat().st_size}
    etags = [remote_bucket.bucket.store.head(key).etag for key in remote_bucket.glob("kept-*.log")]
    assert ["-2" in etag for etag in etags] == [True, False], "the first one has two parts"

    daemon_ops.evict(daemon)
    assert daemon.partition("kept")["local_start"] == len(sent)
    daemon_ops.read_back(daemon, "kept", sent)

    assert len(remote_bucket.glob("expired-*")) == 3
    daemon_ops.alter(daemon, "expired", retention_ms="1")
    daemon_ops.until("the expired objects are deleted", lambda: not remote_bucket.glob("expired-*"))
    assert daemon.status()["claim"] == "held"
    return sent, originals


def sweep(daemon: Daemon, remote_bucket: BucketFixture, capsys: pytest.CaptureFixture[str]) -> None:
    """It removes an uncommitted object and an abandoned upload, and no segment."""
    keys, segments = remote_bucket.bucket.keys, remote_bucket.glob("kept-*")
    topic_id = keys.parse(segments[0]).name.topic_id
    orphan, abandoned = (
        keys.segment(SegmentName("kept", topic_id, 0, 0, Uuid(bytes([number]) * 16)), ObjectKind.LOG)
        for number in (1, 2)
    )
    remote_bucket.put(orphan, b"never committed")
    remote_bucket.bucket.store.begin_upload(abandoned)
    assert len(find_orphans(remote_bucket, daemon_ops.state_dir_of(daemon))) == 2
    swept = tierd(capsys, "sweep", *daemon.location_args)
    assert swept.code == 0, swept
    assert find_orphans(remote_bucket, daemon_ops.state_dir_of(daemon)) == []
    assert remote_bucket.glob("kept-*") == segments


def test_minio(life_cycle, minio_server):
    life_cycle(minio_server, "minio", set())


@pytest.mark.full
def test_minio_2024(life_cycle, old_minio_server):
    life_cycle(old_minio_server, "minio-2024", {"CRC-32C of parts"})


@pytest.mark.parametrize(
    "name", [name if name in {"b2", "gcs"} else pytest.param(name, marks=pytest.mark.full) for name in PROVIDERS]
)
def test_emulated_provider(life_cycle, minio_server, name):
    life_cycle(minio_server, name, MISSING[name], PROVIDERS[name](), ("--set", OPT_IN) if name == "b2" else ())


@pytest.mark.full
@pytest.mark.extra
@pytest.mark.skipif(not ceph.is_installed(), reason="needs Ceph (radosgw, ceph-mon, ceph-osd)")
def test_ceph_rgw(life_cycle):
    with ceph.running() as server:
        life_cycle(server, "ceph", NO_CRC)


def test_startup_names_the_opt_in_when_conditional_writes_are_rejected(minio_bucket, minio_server, tmp_path):
    remote_bucket = minio_bucket.with_prefix("rejected-conditions")
    with (
        s3_fault_proxy(minio_server.endpoint, provider=BackblazeB2()) as proxy,
        daemon_on(tmp_path / "data", remote_bucket.via_proxy(proxy.endpoint)) as daemon,
    ):
        assert OPT_IN in daemon_ops.expect_startup_refused(daemon)
    assert remote_bucket.objects() == []


class NoRangesAndThrottledUploads(Provider):
    throttles = True

    def on_request(self, request: Message) -> Message:
        if self.throttles and request.first.startswith(b"POST") and b"?uploads" in request.first:
            raise ErrorResponse(503, "SlowDown", "Please reduce your request rate.")
        return request.with_headers(range=None)


def test_no_eviction_without_ranged_reads_and_the_probe_is_retried(minio_bucket, minio_server, tmp_path, capsys):
    provider = NoRangesAndThrottledUploads()
    with (
        s3_fault_proxy(minio_server.endpoint, provider=provider) as proxy,
        daemon_on(tmp_path / "data", minio_bucket.with_prefix("no-ranges").via_proxy(proxy.endpoint)) as daemon,
    ):
        sent = daemon_ops.fill(daemon.start(), "t", 1)
        daemon_ops.copy(daemon, roll=True)
        evicted = tierd(capsys, "evict", *daemon.location_args)
        assert evicted.code != 0
        assert "does not support ranged reads" in evicted.out + evicted.err
        assert daemon.partition("t")["local_start"] == 0
        daemon_ops.read_back(daemon, "t", sent)

        daemon_ops.until("status has the probe's error", lambda: "SlowDown" in json.dumps(daemon.status()["bucket"]))
        provider.throttles = False
        assert missing_features(daemon) == {"ranges"}
        assert "SlowDown" not in json.dumps(daemon.status()["bucket"])
