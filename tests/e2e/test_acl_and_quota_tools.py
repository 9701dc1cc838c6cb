"""kafka-acls and kafka-configs print the same for tierd as in the recording of a real Kafka."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from kit.checkers import acl_tool_output
from kit.clients import kafka_tools
from kit.servers.daemon import running

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.timeout(300)]

RECORDED: dict[str, Any] = json.loads(acl_tool_output.RECORDING.read_text())
ACL_OPTIONS = ("--set", "authorizer.enable=true", "--set", "super.users=User:ANONYMOUS")


@pytest.fixture(scope="module")
def outputs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    folder = tmp_path_factory.mktemp("access")
    with running(folder / "data", None, *ACL_OPTIONS) as daemon, kafka_tools.running(daemon.address, folder) as kafka:
        yield acl_tool_output.collect_outputs(kafka)
        assert daemon.stop() == 0


@pytest.mark.parametrize("use", RECORDED)
def test_tool_output_matches_the_recording(outputs: dict[str, Any], use: str) -> None:
    assert outputs[use] == RECORDED[use]
