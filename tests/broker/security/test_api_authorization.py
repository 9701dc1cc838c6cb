"""Every API responds like Kafka with and without permission. `kit.checkers.acl_responses` records kafka-access.json."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from broker.client import Client
from broker.running import RunningBroker, running
from kit.checkers import acl_responses
from tierd.broker.broker import build_authorization_checks
from tierd.config.listeners import AccessSettings
from tierd.protocol.codes import API, ApiKey, ErrorCode

CHECKED_IN_HANDLER = {ApiKey.PRODUCE, ApiKey.FETCH}
"""These APIs are authorized inside their handlers."""
OPEN = {"API_VERSIONS", "SASL_HANDSHAKE", "SASL_AUTHENTICATE"}
UNTRIED = OPEN | {"WRITE_TXN_MARKERS"}
"""WriteTxnMarkers is not recorded, because Kafka itself needs that permission during the recording."""


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningBroker]:
    held = AccessSettings(authorizer=True, allow_without_acl=True)
    with running(tmp_path_factory.mktemp("access"), access=held, offsets_topic_partitions=1) as broker:
        yield broker


@pytest.fixture(scope="module")
def responses(broker: RunningBroker) -> dict[str, dict[str, Any]]:
    return acl_responses.collect_responses(broker.address)


RECORDED: dict[str, dict[str, Any]] = json.loads(acl_responses.RECORDING.read_text())


@pytest.mark.parametrize("case", RECORDED)
def test_authorization_matches_kafka_recording(responses: dict[str, dict[str, Any]], case: str) -> None:
    assert responses[case] == RECORDED[case]


def test_all_cases_are_recorded() -> None:
    assert RECORDED.keys() == {case.name for case in acl_responses.cases()}


def test_every_api_has_a_check_and_a_test_case(broker: RunningBroker) -> None:
    kept = broker.call(lambda: build_authorization_checks(broker.broker.components).keys())
    assert {key.name for key in map(ApiKey, API.keys() - kept - CHECKED_IN_HANDLER)} <= OPEN
    assert {key.name for key in map(ApiKey, API.keys() - {case.key for case in acl_responses.cases()})} <= UNTRIED


@pytest.mark.parametrize("name", ["", "public"])
def test_metadata_by_id_is_authorized_for_that_topic_whatever_the_name_is(tmp_path, name) -> None:
    access = AccessSettings(authorizer=True, allow_without_acl=True)
    with running(tmp_path, access=access) as broker, Client(broker.address) as client:
        ids = [client.create(topic).topic_id for topic in ("public", "secret")]
        acl = {"resource_type": 2, "resource_name": "secret", "resource_pattern_type": 3, "principal": "User:other"}
        client.call(ApiKey.CREATE_ACLS, 3, creations=[{**acl, "host": "*", "operation": 3, "permission_type": 3}])
        rows = client.call(ApiKey.METADATA, 13, topics=[{"name": name, "topic_id": one} for one in ids]).topics
    expected = {ids[0]: ("public", 0), ids[1]: (None, ErrorCode.TOPIC_AUTHORIZATION_FAILED)}
    assert {row.topic_id: (row.name, row.error_code) for row in rows} == expected
