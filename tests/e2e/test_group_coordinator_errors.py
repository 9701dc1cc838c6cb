"""A coordinator error in OffsetFetch crashes librdkafka, but affects neither the caller nor other groups."""

import signal

import pytest
from confluent_kafka import KafkaError

from kit.clients import traffic
from kit.harnesses.bucket import in_folder
from kit.harnesses.kafka_metadata import commit
from kit.servers.daemon import Daemon
from tierd.base.clock import SystemClock
from tierd.base.ids import TopicPartition
from tierd.kafka_client.group_offset_client import GroupOffsetClient
from tierd.recovery.replay.target_cluster import TargetCluster
from tierd.recovery.replay.target_groups import TargetGroups
from tierd.tiering.snapshots.metadata_client import MetadataClient, Unreadable

pytestmark = pytest.mark.e2e

# The first request for the group "moved" fails, and so do all for a group that is named after an error code.
FAILING_DAEMON = """
import runpy
import tierd.broker.groups.offset_handlers as handlers
from tierd.protocol.codes import ErrorCode

fetch, once = handlers.OffsetHandlers._fetch_group, {"moved": ErrorCode.NOT_COORDINATOR}

async def fetch_or_fail(self, request, **options):
    error = once.pop(request.group_id, None) or ErrorCode.__members__.get(request.group_id)
    return handlers._group_row(request.group_id, {}, error) if error else await fetch(self, request, **options)

handlers.OffsetHandlers._fetch_group = fetch_or_fail
runpy.run_module("tierd", run_name="__main__")
"""


@pytest.fixture
def address(tmp_path):
    daemon = Daemon(tmp_path / "data", in_folder(tmp_path / "bucket").url, program=("-c", FAILING_DAEMON))
    try:
        daemon.start()
        traffic.produce_confluent(daemon.address, "t", list(traffic.stream("t", 0, 10, 10)))
        commit(daemon.address, "moved", {"t": 3})
        commit(daemon.address, "stable", {"t": 7})
        yield daemon.address
    finally:
        daemon.kill()


def test_watch_mode_reads_the_other_groups(address):
    failing = ["COORDINATOR_NOT_AVAILABLE", "NOT_COORDINATOR"]
    found = MetadataClient({"bootstrap.servers": address}).fetch_offsets(["moved", *failing, "stable", "unknown"])
    assert [found[group] for group in failing] == [Unreadable.FAILED] * 2
    assert [found[group][TopicPartition("t", 0)].offset for group in ("moved", "stable")] == [3, 7]
    assert found["unknown"] == {}


def test_replay_retries_and_then_reports_the_error(address):
    assert TargetGroups(TargetCluster(address, {}, 30, SystemClock()), ()).fetch_offsets(["moved"]) == {
        "moved": {("t", 0): 3}
    }
    found = TargetGroups(TargetCluster(address, {}, 3, SystemClock()), ()).fetch_offsets(["NOT_COORDINATOR", "stable"])
    assert "cannot read the offsets" in str(found["NOT_COORDINATOR"])
    assert (found["NOT_COORDINATOR"].code, found["stable"]) == (KafkaError.NOT_COORDINATOR, {("t", 0): 7})


def test_signals_sent_to_the_process_group_do_not_fail_a_read(address):
    client = GroupOffsetClient({"bootstrap.servers": address}, 30)
    before = client.fetch(["stable"])
    assert [entry.offset for entry in before["stable"]] == [7]
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        client._child.process.send_signal(number)
    assert client.fetch(["stable"]) == before
