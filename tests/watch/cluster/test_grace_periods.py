"""What a broker's restart or an election causes in watch mode is reported only once it has lasted."""

import asyncio
import logging
from unittest.mock import Mock

import pytest

from kit.harnesses.watched_replica import WatchedReplica
from tierd.base.retry import GRACE_MS
from tierd.kafka_client.admin import ClusterUnavailable
from tierd.remote.errors import ClaimLost


def count_warnings(caplog):
    return sum(record.levelno >= logging.WARNING for record in caplog.records)


@pytest.fixture
def watched(tmp_path):
    replica = WatchedReplica(tmp_path)
    with asyncio.Runner() as runner:
        runner.run(replica.start())
        replica.run = runner.run
        yield replica
        runner.run(replica.stop())


def test_unreachable_cluster(watched, caplog):
    pipeline = watched.tierer.pipeline
    watched.cluster.topics = Mock(side_effect=ClusterUnavailable("connection refused"))
    for after_ms, expected in ((0, 0), (GRACE_MS - 1, 0), (1, 1)):
        watched.clock.advance(after_ms)
        watched.run(pipeline.poller.refresh_metadata())
        assert len(pipeline.health_problems()) == count_warnings(caplog) == expected


def test_partition_whose_head_a_newer_leader_has_written(watched, caplog):
    replica = watched.tierer.pipeline.broker.replicas[watched.part]
    for after_ms, expected in ((0, 0), (GRACE_MS - 1, 0), (1, 1)):
        watched.clock.advance(after_ms)
        watched.tierer.leadership._record_blocker(replica, ClaimLost("a later leader epoch"))
        assert len(watched.failures) == count_warnings(caplog) == expected
