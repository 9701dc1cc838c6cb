"""Kafka's unmodified command-line tools, run through the cases in `kit.workloads.admin_tool_commands`."""

from collections.abc import Callable, Iterator

import confluent_kafka
import pytest

from kit.clients import kafka_tools
from kit.clients.kafka_tools import ToolCommand, ToolRunner
from kit.servers.daemon import running
from kit.workloads.admin_tool_commands import ALL, DELETE_RECORDS

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.timeout(600)]

GROUPS = "consumer.group.ConsumerGroupCommand"


@pytest.fixture(scope="module")
def kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ToolRunner]:
    folder = tmp_path_factory.mktemp("tools")
    (folder / "delete-records.json").write_text(DELETE_RECORDS)
    with running(folder / "data") as daemon, kafka_tools.running(daemon.address, folder) as kafka:
        yield kafka
        assert daemon.stop() == 0


def test_tool_output_matches_kafka(kafka: ToolRunner, report_figure: Callable[[str], None]) -> None:
    short = [wrong for use in ALL if (wrong := kafka.check(use)) is not None]
    report_figure(f"Kafka's tools: {len(ALL) - len(short)} of {len(ALL)} uses passed")
    assert not short, "\n".join(short)


def test_active_group_is_described_and_cannot_be_deleted(kafka: ToolRunner) -> None:
    topic, group = "at-work", "workers"
    assert kafka.check(ToolCommand("TopicCommand", f"--create --topic {topic} --partitions 2")) is None
    consumer = confluent_kafka.Consumer(
        {"bootstrap.servers": kafka.address, "group.id": group, "client.id": "me", "auto.offset.reset": "earliest"}
    )
    consumer.subscribe([topic])
    while not consumer.assignment():
        consumer.poll(0.1)
    consumer.commit(offsets=[confluent_kafka.TopicPartition(topic, 0, 0)], asynchronous=False)
    short = [
        kafka.check(ToolCommand(GROUPS, args, expect))
        for args, expect in (
            ("--list --state Stable", f"^{group} .*Stable"),
            (f"--describe --group {group} --state", r"range +Stable +1"),
            (f"--describe --group {group} --members --verbose", rf"{group} .*me .*2 .*{topic}:0,1"),
            (f"--describe --group {group}", rf"{group} +{topic} +0 +0 +0 +0 +me-\S+ +/127.0.0.1 +me"),
            (f"--delete --group {group}", "GroupNotEmptyException"),
            (f"--delete-offsets --group {group} --topic {topic}", "subscribed"),
            (f"--reset-offsets --group {group} --topic {topic} --to-latest --execute", "not inactive|is Stable"),
        )
    ]
    consumer.close()
    short.append(kafka.check(ToolCommand(GROUPS, f"--delete --group {group}", "successful")))
    assert not [wrong for wrong in short if wrong is not None]
