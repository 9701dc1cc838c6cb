"""Topics without a topic id are served read-only."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from broker.client import Client
from broker.running import RunningBroker, running
from kit.builders.logs import batch
from tierd.broker.monitoring.problems import list_problems
from tierd.config.model import TransactionSettings
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.status.problems import ProblemKind

ONE_PARTITION: dict[str, Any] = {"offsets_topic_partitions": 1, "transactions": TransactionSettings(topic_partitions=1)}
METADATA = "partition.metadata"


def commit(client: Client, offset: int, group: str = "g") -> int:
    part = {"partition_index": 0, "committed_offset": offset, "committed_leader_epoch": -1, "committed_metadata": ""}
    request = {"group_id": group, "generation_id_or_member_epoch": -1, "member_id": "", "group_instance_id": None}
    response = client.call(ApiKey.OFFSET_COMMIT, 8, **request, topics=[{"name": "t", "partitions": [part]}])
    return int(response.topics[0].partitions[0].error_code)


def committed(client: Client, group: str = "g") -> int:
    request = [{"group_id": group, "topics": [{"name": "t", "partition_indexes": [0]}]}]
    response = client.call(ApiKey.OFFSET_FETCH, 8, groups=request, require_stable=False).groups[0]
    return int(response.topics[0].partitions[0].committed_offset)


@pytest.fixture
def written(tmp_path: Path) -> bytes:
    """Create a topic, then delete its metadata files and the registry. Return the contents of one such file."""
    with running(tmp_path, **ONE_PARTITION) as broker, Client(broker.address) as client:
        client.create("t", 2)
        for number in (0, 1, 0):
            assert client.produce("t", bytes(batch(3)), number).error_code == 0
        assert commit(client, 2) == 0
    kept = (tmp_path / "data" / "t-0" / METADATA).read_bytes()
    for number in (0, 1):
        (tmp_path / "data" / f"t-{number}" / METADATA).unlink()
    shutil.rmtree(tmp_path / "state")
    return kept


def test_topic_without_an_id_is_readable(tmp_path: Path, written: bytes) -> None:
    with running(tmp_path, **ONE_PARTITION) as broker, Client(broker.address) as client:
        request = [{"topic_id": None, "name": "t"}]
        response = client.call(ApiKey.METADATA, 12, topics=request, allow_auto_topic_creation=True).topics[0]
        assert (response.error_code, [part.leader_id for part in response.partitions]) == (0, [1, 1])
        by_id = [{"topic_id": response.topic_id, "name": None}]
        assert client.call(ApiKey.METADATA, 12, topics=by_id, allow_auto_topic_creation=False).topics[0].name == "t"
        found = client.fetch("t", 1)
        assert (found.error_code, found.high_watermark, found.log_start_offset) == (0, 6, 0)
        assert found.records
        assert client.list_offsets("t", -1).offset == 6
        assert committed(client) == 2
        assert commit(client, 5) == 0
        assert committed(client) == 5
        status = broker.run(broker.broker.status())
        rows = {row["partition"]: row for row in status["partitions"] if row["topic"] == "t"}  # type: ignore[attr-defined]
        assert [rows[number]["topic_id"] for number in (0, 1)] == [None, None]
        assert rows[0]["waiting"]["reason"] == "read-only"
        folders = [str(tmp_path / "data" / f"t-{number}") for number in (0, 1)]
        assert status["unidentified"] == folders
        reported = broker.call(lambda: list_problems(broker.partitions))
        assert [(problem.kind, problem.where) for problem in reported] == [
            (ProblemKind.UNIDENTIFIED, folder) for folder in folders
        ]
        assert all(problem.detail.startswith("read-only") for problem in reported)


def test_topic_without_an_id_rejects_all_changes(tmp_path: Path, written: bytes) -> None:
    refused = ErrorCode.POLICY_VIOLATION
    with running(tmp_path, **ONE_PARTITION) as broker, Client(broker.address) as client:
        before = files(tmp_path)
        answer = client.produce("t", bytes(batch(1)))
        assert answer.error_code == refused
        assert "t-0 is read-only" in answer.error_message
        assert client.create("t").error_code == ErrorCode.TOPIC_ALREADY_EXISTS
        gone = client.call(ApiKey.DELETE_TOPICS, 5, topic_names=("t",), timeout=1000).responses[0]
        assert (gone.error_code, "read-only" in gone.error_message) == (refused, True)
        grown = [{"name": "t", "count": 5, "assignments": None}]
        answer = client.call(ApiKey.CREATE_PARTITIONS, 3, topics=grown, timeout=1000, validate_only=False)
        assert answer.results[0].error_code == refused
        change = [{"name": "retention.ms", "config_operation": 0, "value": "1"}]
        resource = [{"resource_type": 2, "resource_name": "t", "configs": change}]
        answer = client.call(ApiKey.INCREMENTAL_ALTER_CONFIGS, 1, resources=resource, validate_only=False)
        assert answer.responses[0].error_code == refused
        cut = [{"name": "t", "partitions": [{"partition_index": 0, "offset": 3}]}]
        answer = client.call(ApiKey.DELETE_RECORDS, 2, topics=cut, timeout=1000)
        assert answer.topics[0].partitions[0].error_code == refused
        moved = [{"path": str(tmp_path / "data"), "topics": [{"name": "t", "partitions": (0,)}]}]
        answer = client.call(ApiKey.ALTER_REPLICA_LOG_DIRS, 2, dirs=moved)
        assert answer.results[0].partitions[0].error_code == refused
        assert in_transaction(client) == refused
        broker.run(broker.broker.housekeeping.step())
        broker.run(broker.broker.housekeeping.roll({broker.partitions.read_only[0].id}))
        assert files(tmp_path) == before
        assert broker.registry.placements().keys() == {partition.id for partition in broker.partitions}
        assert "t" not in [row.name for row in broker.registry.topics()]


def in_transaction(client: Client) -> int:
    """Return the error code of AddPartitionsToTxn for the topic."""
    request = {"transactional_id": "x", "transaction_timeout": 60_000, "producer_id": -1, "producer_epoch": -1}
    producer = client.call(ApiKey.INIT_PRODUCER_ID, 4, **request)
    answer = client.call(
        ApiKey.ADD_PARTITIONS_TO_TXN,
        3,
        v3_and_below_transactional_id="x",
        v3_and_below_producer_id=producer.producer_id,
        v3_and_below_producer_epoch=producer.producer_epoch,
        v3_and_below_topics=[{"name": "t", "partitions": [0]}],
    )
    return int(answer.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code)


def files(root: Path) -> dict[str, bytes]:
    return {str(path): path.read_bytes() for number in (0, 1) for path in (root / "data" / f"t-{number}").iterdir()}


def test_topic_is_writable_once_its_id_is_restored(tmp_path: Path, written: bytes) -> None:
    with running(tmp_path, **ONE_PARTITION) as broker, Client(broker.address) as client:
        assert commit(client, 5) == 0
    (tmp_path / "data" / "t-0" / METADATA).write_bytes(written)
    with running(tmp_path, **ONE_PARTITION) as broker, Client(broker.address) as client:
        assert [str(partition) for partition in broker.partitions.read_only] == []
        assert committed(client) == 5
        assert client.produce("t", bytes(batch(1))).base_offset == 6
        assert broker.run(broker.broker.status())["unidentified"] == [str(tmp_path / "data" / "t-1")]


def test_partition_in_two_directories_is_not_served(tmp_path: Path, written: bytes) -> None:
    other = tmp_path / "other"
    shutil.copytree(tmp_path / "data" / "t-0", other / "t-0")
    with (
        running(tmp_path, data_dirs=(tmp_path / "data", other), **ONE_PARTITION) as broker,
        Client(broker.address) as client,
    ):
        assert client.fetch("t", 0).error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        assert client.fetch("t", 0, 1).error_code == 0
        found = broker.call(lambda: list_problems(broker.partitions))
        assert [problem.detail.split(":")[0] for problem in found] == ["not opened", "read-only", "not opened"]


def test_empty_directory_is_left_untouched(tmp_path: Path) -> None:
    (tmp_path / "data" / "backup-2024").mkdir(parents=True)
    with running(tmp_path) as broker, Client(broker.address) as client:
        assert list((tmp_path / "data" / "backup-2024").iterdir()) == []
        assert unserved(broker) == ["not opened"]
        assert client.create("backup").error_code == 0


def unserved(broker: RunningBroker) -> list[str]:
    return [problem.detail.split(":")[0] for problem in broker.call(lambda: list_problems(broker.partitions))]
