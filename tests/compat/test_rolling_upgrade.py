"""Watch mode instances of an earlier release and of this one share a bucket, on a real cluster of three brokers."""

import pytest

from compat.installation import check_out
from kit.clients import traffic
from kit.harnesses.bucket import in_folder
from kit.harnesses.daemon_ops import until
from kit.harnesses.kafka_metadata import ArchivedMetadata, commit
from kit.servers import daemon, kafka_cluster
from kit.servers.watch_daemon import WatchDaemon
from kit.servers.watch_fleet import BROKERS, TIERDS
from tierd.remote.format.group_offsets import parse_kafka_groups
from tierd.remote.format.kafka_snapshots import list_snapshots, read_snapshots
from tierd.remote.object_keys import KafkaSeries

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.full, pytest.mark.timeout(900)]

RECORDS = 100


def test_nodes_are_upgraded_one_at_a_time(tmp_path):
    released = check_out("a491cd8", tmp_path / "release")
    archived, url = ArchivedMetadata.in_folder(tmp_path / "bucket"), in_folder(tmp_path / "bucket").url
    sets = [f"--set={name}={value}" for name, value in (TIERDS | {"remote.groups.interval.ms": "500"}).items()]
    with kafka_cluster.running(tmp_path, BROKERS) as kafka:
        kafka.create("t", internal_segment_bytes=40_000, max_message_bytes=5_000_000)
        tierds = {
            node: WatchDaemon(
                tmp_path / f"tierd-{node}",
                url,
                tmp_path / f"state-{node}",
                sets,
                released,
                kafka_config=b.configuration,
            )
            for node, b in kafka.nodes.items()
        }
        sent = []

        def archive_on(node):
            kafka.move_leader("t", 0, node)
            sent.extend(traffic.stream("t", len(sent), len(sent) + RECORDS, 1000))
            traffic.produce_confluent(kafka.bootstrap, "t", sent[-RECORDS:], **{"batch.size": 8000})
            until("it is copied", lambda: tierds[node].run_command("copy", "--wait", expect=None).returncode == 0)
            # A change of the end offsets adds a snapshot, and its writer may prune all but the newest ten.
            newest = archived.backdate()[-8:]
            tierds[node].run_command("sweep")
            assert set(newest) <= set(archived.files())

        def commit_and_wait(offset):
            commit(kafka.bootstrap, "g", {"t": offset})
            until("the offset is archived", lambda: archived.offsets("g") == {"t": offset})

        try:
            for tierd in tierds.values():
                tierd.start()
            archive_on(1)
            assert archived.files() == []
            for node in (3, 2, 1):  # the lowest broker id last, so that another instance must do its share
                assert tierds[node].stop() == 0
                tierds[node].env = {}
                tierds[node].start()
                commit_and_wait(node)
                archive_on(node)
                archive_on(1)
                tierds[1].run_command("verify", "--deep")
            tierds[1].run_command("copy", "--wait", "--roll")  # or the recovery would move the group back
            for node, broker in kafka.nodes.items():  # one of them is the group's coordinator
                broker.kill()
                commit_and_wait(4 + node)
                broker.start()
                until("it is in sync", lambda: kafka.is_fully_replicated("t"), timeout_s=180)
            listed = list_snapshots(archived.bucket.store, archived.bucket.keys, KafkaSeries.GROUPS)
            files = read_snapshots(archived.bucket.store, listed, parse_kafka_groups)
            has_group = [bool(file.offsets.groups) for file in files]
            assert has_group == sorted(has_group, reverse=True)  # only those before the first commit lack it
            for node in (1, 2):
                tierds[node].kill()
                commit_and_wait(10 + node)
        finally:
            for tierd in tierds.values():
                tierd.kill()
    (topic,) = archived.topics("t")
    assert (topic.replication_factor, topic.overrides["max.message.bytes"]) == (3, "5000000")
    with daemon.running(tmp_path / "new", url, "--recover", "--take-over") as recovered:
        assert traffic.committed_confluent(recovered.address, "t", "g") == 12
        closed = sent[: -RECORDS // 2]
        assert traffic.digest(traffic.consume_confluent(recovered.address, "t", 0, len(closed))) == traffic.digest(
            closed
        )
