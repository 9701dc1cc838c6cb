"""Admin requests to a tierd broker, and to a server that does not respond."""

import socket
from unittest.mock import Mock

import pytest

from kit.servers.daemon import Daemon
from tierd.kafka_client.cluster_requests import ClusterRequests, ErrorResponse, GroupListing, classify_failure
from tierd.protocol.codes import ErrorCode
from tierd.remote.format.kafka_snapshots import ReadState
from tierd.tiering.snapshots.metadata_merge import merge_access


def test_unresponsive_server_costs_one_timeout():
    with socket.create_server(("127.0.0.1", 0)) as server:
        requests = ClusterRequests({"bootstrap.servers": f"127.0.0.1:{server.getsockname()[1]}"}, 0.2)
        (failure,) = set(requests.describe_access().values())
    assert classify_failure(failure) is ReadState.FAILED


def test_users_are_not_requested_without_the_permission_to_describe_the_cluster(monkeypatch):
    requests = ClusterRequests({"bootstrap.servers": "127.0.0.1:1"}, 0.2)
    denied = ErrorResponse(ErrorCode.CLUSTER_AUTHORIZATION_FAILED, "denied")
    monkeypatch.setattr(requests, "describe_acls", Mock(side_effect=denied))
    monkeypatch.setattr(requests, "describe_quotas", list)
    assert requests.describe_access() == {"acls": denied, "quotas": [], "users": denied}


@pytest.mark.e2e
def test_tierd_source_lacks_nothing_unless_another_cluster_is_expected(tmp_path):
    daemon = Daemon(tmp_path / "data", f"file:{tmp_path / 'bucket'}")
    try:
        requests = ClusterRequests({"bootstrap.servers": daemon.start().address}, 30)
        assert requests.list_groups() == GroupListing({}, [])
        assert merge_access(None, requests.describe_access(), 0).unread_tables == {}
        requests.cluster_id = "another"
        assert "instead of another" in str(requests.describe_access()["acls"])
    finally:
        daemon.kill()
