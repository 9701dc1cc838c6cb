"""A replaced admin client is destroyed, so that it stops connecting."""

import gc
import weakref
from unittest.mock import Mock

import pytest

from kit.harnesses.daemon_ops import until
from kit.ports import free_ports
from tierd.kafka_client import admin
from tierd.watch.cluster.cluster_client import PeerClient

TIMEOUT_S = 0.05


@pytest.fixture
def clients(monkeypatch):
    """Weak references to all clients, without the automatic garbage collection that would hide a leak."""
    created, create = [], admin.AdminClient

    def record(settings):
        client = create(settings)
        created.append(weakref.ref(client))
        return client

    monkeypatch.setattr(admin, "AdminClient", record)
    monkeypatch.setattr(admin, "_RETIREMENT_S", 0)
    monkeypatch.setattr(admin, "_COLLECTION_DELAY_S", 0.2)
    gc.disable()
    yield created
    gc.enable()


@pytest.fixture
def address():
    return f"127.0.0.1:{free_ports(1)[0]}"


@pytest.mark.parametrize("replacement", ["close", "reconnect", "new properties"])
def test_client_with_a_failed_request_is_destroyed(clients, address, replacement):
    connection = admin.create_admin({"bootstrap.servers": address}, TIMEOUT_S)
    connection.describe_topics(["t"])
    if replacement == "close":
        connection.close()
    elif replacement == "reconnect":
        connection.reconnect([])
    else:
        connection.change_properties({"bootstrap.servers": address, "client.id": "new"})
        connection.open()
    until("it is destroyed", lambda: clients[0]() is None, timeout_s=10)
    connection.close()


def test_peer_client_with_old_properties_is_destroyed(clients, address, monkeypatch):
    def respond(connection):
        connection.open()
        return Mock(orig_broker_id=2)

    monkeypatch.setattr(admin.KafkaAdmin, "fetch_metadata", respond)
    peers = PeerClient({}, TIMEOUT_S)
    peers.fetch_metadata(1, {2: address})
    peers.properties = {"client.id": "new"}
    peers.fetch_metadata(1, {2: address})
    assert [client() is None for client in clients] == [True, False]
