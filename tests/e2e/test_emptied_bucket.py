"""A running daemon notices that its bucket, or one topic's objects, were deleted. MinIO, and a real Kafka as source."""

import json
from contextlib import ExitStack

import pytest

from kit.harnesses import daemon_ops
from kit.harnesses.daemon_ops import until
from kit.servers import kafka as kafka_server
from kit.servers.daemon import WITHOUT_WAL, Daemon
from kit.servers.mirror_daemon import MirrorDaemon
from kit.servers.watch_daemon import WatchDaemon
from tierd.cli.common.control_client import send_request

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

WITH_KAFKA = [pytest.mark.kafka, pytest.mark.full]


@pytest.fixture(scope="module")
def kafka(tmp_path_factory):
    with kafka_server.running(tmp_path_factory.mktemp("kafka")) as kafka:
        yield kafka


class Archive:
    """A daemon that has uploaded two topics, and has no local copy of them unless it watches Kafka."""

    def __init__(self, daemon, source, bucket, topic):
        self.daemon, self.source, self.bucket, self.topic = daemon, source, bucket, topic
        for name in (f"{topic}-other", topic):
            daemon_ops.create(source, name)
            self.sent = daemon_ops.fill(source, name, 1)
        daemon_ops.copy(daemon, roll=True)
        if not isinstance(daemon, WatchDaemon):
            daemon_ops.evict(daemon)
        assert self.health() == ("ok", "")

    def delete(self, pattern):
        store = self.bucket.bucket.store
        objects = {key: store.get(key) for key in self.bucket.glob(pattern)}
        store.delete(list(objects))
        return objects

    def produce_and_copy(self):
        self.sent += daemon_ops.fill(self.source, self.topic, 1, start=len(self.sent))
        return send_request(self.daemon.control, "copy", wait=True, roll=True)

    def health(self):
        health = json.loads(daemon_ops.http(self.daemon, "/health"))
        return health["status"], " ".join(health["reasons"])


@pytest.fixture
def flags():
    return ()


@pytest.fixture(params=["own", pytest.param("mirror", marks=WITH_KAFKA), pytest.param("watch", marks=WITH_KAFKA)])
def archive(request, tmp_path, minio_bucket, flags):
    mode, topic = request.param, tmp_path.name.replace("_", "-")
    bucket = minio_bucket.with_prefix(tmp_path.name)
    extra = [*bucket.set_args, "--set=http.address=127.0.0.1:0", *flags]
    source = None if mode == "own" else request.getfixturevalue("kafka")
    if mode == "own":
        daemon = Daemon(tmp_path / "data", bucket.url, extra=extra, env=bucket.env)
    elif mode == "mirror":
        extra.append(f"--set=mirror.topics.include={topic}*")
        daemon = MirrorDaemon(tmp_path / "data", bucket.url, extra=extra, env=bucket.env, bootstrap=source.address)
    else:
        extra += [f"--set=watch.topics.include={topic}*", f"--set=watch.pin.dir={tmp_path / 'pins'}"]
        config = source.configuration
        daemon = WatchDaemon(tmp_path / "data", bucket.url, tmp_path / "state", extra, bucket.env, kafka_config=config)
    with ExitStack() as stack:
        stack.callback(daemon.kill)
        yield Archive(daemon.start(), source or daemon, bucket, topic)


def test_emptied_bucket_suspends_the_daemon_until_it_is_restored(archive):
    objects = archive.delete("*")
    reply = archive.produce_and_copy()
    assert reply.exit != 0
    assert "damaged-bucket.md" in reply.result["detail"]
    until("the health names the cause", lambda: "damaged-bucket.md" in archive.health()[1])
    assert archive.health()[0] == archive.daemon.status()["health"]["status"] == "degraded"
    if not isinstance(archive.daemon, WatchDaemon):
        assert send_request(archive.daemon.control, "evict").exit != 0

    for key, raw in objects.items():
        archive.bucket.put(key, raw)
    until("copy succeeds", lambda: send_request(archive.daemon.control, "copy", wait=True, roll=True).exit == 0)
    until("the health is ok", lambda: archive.health() == ("ok", ""))
    daemon_ops.read_back(archive.daemon, archive.topic, archive.sent)


@pytest.mark.full
def test_idle_daemon_notices_an_emptied_bucket(archive):
    archive.delete("*")
    until("the health names the cause", lambda: "damaged-bucket.md" in archive.health()[1])


@pytest.mark.full
@pytest.mark.parametrize("is_idle", [False, True])
@pytest.mark.parametrize("flags", [[WITHOUT_WAL]], ids=["no-wal"])
def test_deleted_objects_of_one_topic_are_reported(archive, is_idle):
    """Such recent segments would be repaired from the write-ahead log."""
    assert archive.delete(f"*{archive.topic}-other-*")
    if not is_idle:
        assert archive.produce_and_copy().exit != 0
    message = f"{archive.topic}-other: not archived: segments have been deleted or overwritten in the bucket"
    until("the health names the topic", lambda: message in archive.health()[1])
    gaps = send_request(archive.daemon.control, "gaps").result
    assert {row["topic"] for row in gaps} == {f"{archive.topic}-other"}


@pytest.mark.full
def test_new_prefix_and_state_directory_archive_what_is_left(archive, tmp_path):
    archive.delete("*")
    first = len(archive.sent)
    assert archive.produce_and_copy().exit != 0
    archive.daemon.stop()
    archive.daemon.remote = archive.bucket.with_prefix("new").url
    archive.daemon.state = tmp_path / "new-state"
    if isinstance(archive.daemon, MirrorDaemon):
        archive.daemon.data = tmp_path / "new-data"
    archive.daemon.start().run_command("copy", "--wait", "--roll")
    daemon_ops.read_back(archive.daemon, archive.topic, archive.sent[first:])
