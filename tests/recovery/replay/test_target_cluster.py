"""The messages for errors of the target."""

from confluent_kafka import KafkaError

from kit.fakes.clock import FakeClock
from tierd.recovery.replay.target_cluster import TargetCluster


def test_denial_names_the_acls_and_the_read_only_modes():
    error = KafkaError(KafkaError.TOPIC_AUTHORIZATION_FAILED, "Authorization failed.")
    text = str(TargetCluster("", {}, 1, FakeClock()).explain("create topic t", error))
    assert "Authorization failed; docs/setup/kafka-connections.md" in text
    assert "accepts writes only in own mode" in text
