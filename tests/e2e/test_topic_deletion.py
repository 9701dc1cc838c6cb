"""A topic deleted during an outage disappears for clients at once, and from the bucket later, despite restarts."""

from pathlib import Path

import pytest

from kit.clients import traffic
from kit.harnesses import bucket, daemon_ops
from kit.servers.daemon import running
from tierd.remote.format.topic_files import list_topic_keys, read_topic

pytestmark = pytest.mark.e2e

SETS = (
    *("--set", "segment.bytes=1MiB"),
    *("--set", "log.retention.check.interval.ms=200"),
    *("--set", "remote.head.interval.ms=200"),
    *("--set", "file.delete.delay.ms=0"),
    *("--set", "auto.create.topics.enable=false"),
)


def test_topic_deleted_during_an_outage_is_removed_from_the_bucket_later(tmp_path: Path) -> None:
    folder, unmounted = tmp_path / "bucket", tmp_path / "away"
    remote_bucket = bucket.in_folder(folder)
    with running(tmp_path / "data", remote_bucket.url, *SETS) as tierd:
        state = daemon_ops.state_dir_of(tierd)
        for name, delay_ms in (("soon", "1000"), ("late", "3600000"), ("stays", "0")):
            daemon_ops.create(tierd, name, tierd_delete_delay_ms=delay_ms)
            daemon_ops.fill(tierd, name, 2)
        daemon_ops.copy(tierd, roll=True)
        daemon_ops.evict(tierd)
        uploaded = {name: daemon_ops.bases(folder, name) for name in ("soon", "late", "stays")}
        (deleted,) = folder.glob("soon-*")  # the recreated topic has its own prefix, so it can be uploaded meanwhile
        folder.rename(unmounted)

        for name in ("soon", "late"):
            daemon_ops.delete(tierd, name)
        assert {"soon", "late"}.isdisjoint(daemon_ops.topics(tierd))
        daemon_ops.until("the local files are deleted", lambda: not list(tierd.data.glob("soon*")))
        daemon_ops.create(tierd, "soon")
        again = list(traffic.stream("again", 0, 10, 100))
        traffic.produce_confluent(tierd.address, "soon", again)
        assert tierd.stop(timeout_s=20) == 0
        assert {name: daemon_ops.bases(unmounted, name) for name in uploaded} == uploaded

        unmounted.rename(folder)
        tierd.start()
        assert "late" not in daemon_ops.topics(tierd)
        daemon_ops.until("the tombstones", lambda: _tombstones(remote_bucket) == {"soon", "late"})
        tierd.kill()
        assert daemon_ops.bases(folder, "late") == uploaded["late"]
        tierd.start()
        daemon_ops.until("its objects are deleted after the delay", lambda: not list(deleted.glob("0/*.log")))
        daemon_ops.copy(tierd, roll=True)
        daemon_ops.until("only the recreated topic remains", lambda: _heads(folder, "soon") == 1)
        assert daemon_ops.bases(folder, "soon") == [0]
        daemon_ops.read_back(tierd, "soon", again)
        assert (daemon_ops.bases(folder, "late"), daemon_ops.bases(folder, "stays")) == (
            uploaded["late"],
            uploaded["stays"],
        )
        assert tierd.partition("stays")["copied_to"] == 2 * daemon_ops.PER_MIB
        assert bucket.find_orphans(remote_bucket, state) == []
        assert tierd.stop() == 0


def _tombstones(remote_bucket: bucket.BucketFixture) -> set[str]:
    store, keys = remote_bucket.bucket.store, remote_bucket.bucket.keys
    files = [read_topic(store, keys, key.topic, key.topic_id) for key in list_topic_keys(store, keys)]
    return {file.topic for file in files if file is not None and file.deleted_ms is not None}


def _heads(folder: Path, topic: str) -> int:
    return len(list(folder.glob(f"tierd/partitions/{topic}-*/0.json")))
