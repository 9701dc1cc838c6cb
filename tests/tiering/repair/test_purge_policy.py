"""The evidence that excuses missing offsets of a repartition topic."""

from dataclasses import replace

import pytest

from tierd.remote.format.kafka_snapshots import KafkaTopicSettings
from tierd.tiering.repair.purge_check import Purged, PurgeEvidence, Unexplained, judge_purge


def settings(overrides):
    inherited = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
    return KafkaTopicSettings(
        topic="t", topic_id=None, partitions=1, replication_factor=1, overrides=overrides, inherited=inherited
    )


EVIDENCE = PurgeEvidence(topic="my-app-x-repartition", source_start=8, offsets={"my-app": 8}, settings=[settings({})])


@pytest.mark.parametrize(
    "topic",
    [
        "my-app-KSTREAM-REDUCE-STATE-STORE-0000000002-repartition",
        "my-app-KTABLE-FK-JOIN-SUBSCRIPTION-REGISTRATION-0000000006-topic",
        "my-app-orders-subscription-response-topic",
    ],
)
def test_records_that_the_owner_has_consumed_are_purged(topic):
    assert judge_purge(replace(EVIDENCE, topic=topic), 8) == Purged("my-app")


@pytest.mark.parametrize(
    "change",
    [
        {"topic": "my-app-x-changelog"},
        {"topic": "my-application-x-repartition"},
        {"topic": "my-app-repartition"},
        {"offsets": {}},
        {"offsets": {"my-app": 7}},
        {"offsets": {"my-app": 8, "audit": 8}},
        {"offsets": {"my-app": 7, "my": 8}},
        {"source_start": 7},
        {"settings": []},
        {"settings": [settings(None)]},
        {"settings": [settings({"retention.bytes": "1000"})]},
        {"settings": [settings({"cleanup.policy": "compact,delete"})]},
        {"settings": [settings({}), settings({"retention.ms": "1000"})]},
    ],
)
def test_every_part_of_the_evidence_is_required(change):
    assert isinstance(judge_purge(replace(EVIDENCE, **change), 8), Unexplained)
