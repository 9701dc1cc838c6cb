"""tierd's SASL and SCRAM administration responses match those recorded from Kafka."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from broker.client import Client
from broker.network.sasl import recorded_cases
from broker.running import RunningBroker, settings
from kit.fakes.clock import FakeClock
from tierd.broker.network.sasl.scram import Mechanism
from tierd.config.listeners import MECHANISMS, Endpoint, Sasl
from tierd.config.location_types import HostPort

RECORDED: dict[str, Any] = json.loads(recorded_cases.RECORDING.read_text())


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningBroker]:
    root: Path = tmp_path_factory.mktemp("users")
    sasl = Sasl(mechanisms=frozenset(MECHANISMS[:3]), max_reauth_ms=60_000, failure_delay_ms=1)
    asking = Endpoint(address=HostPort("127.0.0.1", 0), security_protocol="SASL_PLAINTEXT", sasl=sasl)
    broker = RunningBroker(settings(root, listeners={"SASL": asking}), None, FakeClock())
    broker.start()
    yield broker
    broker.stop()


@pytest.fixture(scope="module")
def responses(broker: RunningBroker) -> dict[str, Any]:
    return recorded_cases.run_cases(broker.address, broker.broker.listeners.addresses["SASL"])


@pytest.mark.parametrize("case", RECORDED)
def test_response_matches_kafka_recording(responses: dict[str, Any], case: str) -> None:
    assert responses[case] == RECORDED[case]


def test_both_mechanisms_of_a_user_can_be_set_in_one_request(broker: RunningBroker, responses: dict[str, Any]) -> None:
    """Kafka rejects this as a duplicate, although its own tool sends such requests."""
    with Client(broker.address) as client:
        wanted = [recorded_cases._upsertion("flo", mechanism) for mechanism in Mechanism]
        (row,) = client.call(recorded_cases.ALTER, 0, deletions=[], upsertions=wanted).results
        assert (row.user, row.error_code) == ("flo", 0)
        wanted = [recorded_cases._upsertion("gus"), recorded_cases._upsertion("gus", 2, 1)]
        (row,) = client.call(recorded_cases.ALTER, 0, deletions=[], upsertions=wanted).results
        assert (row.user, row.error_code) == ("gus", 93)  # one invalid change cancels all for that user
        assert client.call(recorded_cases.DESCRIBE, 0, users=[{"name": "gus"}]).results[0].error_code == 91


def test_each_listener_advertises_its_own_address(broker: RunningBroker, responses: dict[str, Any]) -> None:
    addresses = broker.broker.listeners.addresses
    with Client(broker.address) as client:
        (row,) = client.call(3, 9, topics=()).brokers
        assert (row.host, row.port) == addresses["PLAINTEXT"]
    with Client(addresses["SASL"]) as client:
        client.call(recorded_cases.HANDSHAKE, 1, mechanism="PLAIN")
        assert client.call(recorded_cases.AUTHENTICATE, 2, auth_bytes=b"\0alice\0secret").error_code == 0
        (row,) = client.call(3, 9, topics=()).brokers
        assert (row.host, row.port) == addresses["SASL"]
        (row,) = client.call(60, 1).brokers
        assert (row.host, row.port) == addresses["SASL"]
        (row,) = client.call(10, 4, key_type=0, coordinator_keys=["g"]).coordinators
        assert (row.host, row.port) == addresses["SASL"]
