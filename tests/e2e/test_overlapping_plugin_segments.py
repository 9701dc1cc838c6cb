"""The commands on MinIO, with the partly overlapping segments that Aiven's plugin leaves after a leader change."""

import json

import pytest

from kit.builders.competing_segments import CompetingSegments, write_log_dir
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_s3
from kit.harnesses.cli import tierd
from kit.servers.daemon import Daemon

pytestmark = [pytest.mark.e2e, pytest.mark.s3]


@pytest.fixture
def bucket(minio_server, monkeypatch, request):
    created = in_s3(minio_server, "overlap-" + request.node.name[5:40].replace("_", "-").strip("-"))
    for name, value in created.env.items():
        monkeypatch.setenv(name, value)
    yield created
    created.bucket.store.close()


def verify(capsys, bucket):
    result = tierd(capsys, "verify", "--deep", "--json", "--remote", bucket.url, *bucket.set_args)
    (partition,) = json.loads(result.out)["partitions"]
    return result.code, [(found["verdict"], found["start"], found["stop"]) for found in partition["ranges"]]


def test_verify_checks_every_segment_that_readers_need(capsys, bucket):
    log = CompetingSegments(bucket.bucket)
    segments = [log.upload(0, 10), log.upload(5, 15)]
    for segment in segments:
        intact = bucket.bucket.store.get(key := log.key(segment))
        bucket.put(key, intact[:-2] + b"!" + intact[-1:])
        code, ranges = verify(capsys, bucket)
        assert code == 1
        assert any(verdict == "FAILURE" and start < segment.next_base <= stop for verdict, start, stop in ranges)
        bucket.put(key, intact)
    assert verify(capsys, bucket) == (0, [("OK", 0, 15)])
    log.upload(15, 20)
    assert verify(capsys, bucket) == (0, [("OK", 0, 20)])


def test_serve_refuses_the_prefix_and_starts_on_another(tmp_path, capsys, bucket):
    log = CompetingSegments(bucket.bucket)
    for span in ((0, 10), (5, 15), (15, 20)):
        log.upload(*span)
    write_log_dir(tmp_path / "data", 20, 23)
    daemon = Daemon(tmp_path / "data", bucket.url, extra=bucket.set_args, env=bucket.env)
    try:
        with bucket.assert_unchanged():
            assert "overlap in part" in daemon_ops.expect_startup_refused(daemon)
        read = tierd(capsys, "cat", "t", "--remote", bucket.url, *bucket.config(tmp_path / "tierd.toml"))
        assert (read.code, read.out.split()[4::5]) == (0, [f"{offset}@3" for offset in range(20)])
        daemon.remote = bucket.url.replace("/tier/", "/other/")
        assert daemon.start().stop() == 0
    finally:
        daemon.kill()
