"""The metadata of a group offset, in which Kafka Streams keeps its stream time, is archived and replayed unchanged."""

import pytest
from confluent_kafka import KafkaError

from kit.harnesses.daemon_ops import create
from kit.servers.daemon import running
from tierd.base.clock import SystemClock
from tierd.base.ids import TopicPartition
from tierd.kafka_client.cluster_requests import ClusterRequests
from tierd.recovery.replay.target_cluster import TargetCluster
from tierd.recovery.replay.target_groups import TargetGroups
from tierd.tiering.snapshots.metadata_client import MetadataClient

pytestmark = pytest.mark.e2e

PARTITION = TopicPartition("t", 0)
TEXTS = ["", "a\0b", "größe", *("A" * length for length in range(1, 41))]
"""What librdkafka finds after a text depends on its length."""
ONLY_LIBRDKAFKA = {"ssl.curves.list": "P-256"}


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with running(tmp_path_factory.mktemp("offsets") / "data", None, "--set=offsets.topic.num.partitions=1") as daemon:
        create(daemon, "t")
        yield daemon.address


def commit(address, texts, properties=None):
    groups = TargetGroups(TargetCluster(address, properties or {}, 60, SystemClock()), ())
    return groups.commit_offsets({(group, "t"): {0: (7, text)} for group, text in texts.items()})


def test_metadata_is_committed_and_read_unchanged(address):
    texts = {f"group-{number}": text for number, text in enumerate(TEXTS)}
    expected = {group: {PARTITION: (7, None, text)} for group, text in texts.items()}
    assert commit(address, texts) == {}
    stored = ClusterRequests({"bootstrap.servers": address}, 60).fetch_offsets(texts)
    assert {group: entry.metadata for group, (entry,) in stored.items()} == texts
    assert MetadataClient({"bootstrap.servers": address}, 60).fetch_offsets(texts) == expected


def test_refused_commit_does_not_affect_other_groups(address):
    failures = commit(address, {"large": "A" * 5000, "small": "A"})
    assert {key: error.code for key, error in failures.items()} == {
        ("large", "t"): KafkaError.OFFSET_METADATA_TOO_LARGE
    }


def test_login_that_only_librdkafka_supports_keeps_the_offsets_and_warns(address, caplog):
    assert commit(address, {"other": "text\0"}, ONLY_LIBRDKAFKA) == {}
    assert "appends a NUL" in caplog.text
    found = MetadataClient({"bootstrap.servers": address, **ONLY_LIBRDKAFKA}, 60).fetch_offsets(["other"])
    assert found == {"other": {PARTITION: (7, None, "text")}}
    assert "stray bytes" in caplog.text
