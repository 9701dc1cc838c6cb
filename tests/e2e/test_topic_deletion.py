"""A topic deleted during an outage disappears for clients at once, and from the bucket later, despite restarts."""

from pathlib import Path

import pytest

from kit import bucket, tiers, traffic
from kit.daemon import running
from tierd.remote.metadata.topic_files import list_topic_keys, read_topic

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
    remotely = bucket.in_folder(folder)
    with running(tmp_path / "data", remotely.url, *SETS) as tierd:
        state = tiers.state_of(tierd)
        for name, delay_ms in (("soon", "1000"), ("late", "3600000"), ("stays", "0")):
            tiers.create(tierd, name, tierd_delete_delay_ms=delay_ms)
            tiers.fill(tierd, name, 2)
        tiers.copy(tierd, roll=True)
        tiers.evict(tierd)
        uploaded = {name: tiers.bases(folder, name) for name in ("soon", "late", "stays")}
        (deleted,) = folder.glob("soon-*")  # the recreated topic has its own prefix, so it can be uploaded meanwhile
        folder.rename(unmounted)

        for name in ("soon", "late"):
            tiers.delete(tierd, name)
        assert {"soon", "late"}.isdisjoint(tiers.topics(tierd))
        tiers.until("the local files are deleted", lambda: not list(tierd.data.glob("soon*")))
        tiers.create(tierd, "soon")
        again = list(traffic.stream("again", 0, 10, 100))
        traffic.produce_confluent(tierd.address, "soon", again)
        assert tierd.stop(timeout_s=20) == 0
        assert {name: tiers.bases(unmounted, name) for name in uploaded} == uploaded

        unmounted.rename(folder)
        tierd.start()
        assert "late" not in tiers.topics(tierd)
        tiers.until("the tombstones", lambda: _tombstones(remotely) == {"soon", "late"})
        tierd.kill()
        assert tiers.bases(folder, "late") == uploaded["late"]
        tierd.start()
        tiers.until("its objects are deleted after the delay", lambda: not list(deleted.glob("0/*.log")))
        tiers.copy(tierd, roll=True)
        tiers.until("only the recreated topic remains", lambda: _heads(folder, "soon") == 1)
        assert tiers.bases(folder, "soon") == [0]
        tiers.read_back(tierd, "soon", again)
        assert (tiers.bases(folder, "late"), tiers.bases(folder, "stays")) == (uploaded["late"], uploaded["stays"])
        assert tierd.partition("stays")["copied_to"] == 2 * tiers.PER_MIB
        assert bucket.find_orphans(remotely, state) == []
        assert tierd.stop() == 0


def _tombstones(remotely: bucket.BucketFixture) -> set[str]:
    store, keys = remotely.bucket.store, remotely.bucket.keys
    files = [read_topic(store, keys, key.topic, key.topic_id) for key in list_topic_keys(store, keys)]
    return {file.topic for file in files if file is not None and file.deleted_ms is not None}


def _heads(folder: Path, topic: str) -> int:
    return len(list(folder.glob(f"tierd/partitions/{topic}-*/0.json")))
