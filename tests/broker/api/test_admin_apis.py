"""DeleteRecords, CreatePartitions and the config APIs."""

import tracemalloc
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from broker.client import Client, batch, offsets_of
from broker.file_tier import FileTier
from broker.running import RunningBroker, running
from kit.harnesses.daemon_ops import until
from tierd.base.errors import DiskFull, RemoteUnavailable
from tierd.base.ids import TopicPartition
from tierd.broker.api import topics as delete_records_api
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.remote.format.views import Claim, ClaimState

TOPIC, BROKER, GROUP = 2, 4, 32
SET, DELETE, APPEND, SUBTRACT = range(4)


def delete_records(client: Client, topic: str, offset: int, timeout_ms: int = 1000) -> tuple[int, int]:
    """(error, low watermark) of partition 0."""
    request = [{"name": topic, "partitions": [{"partition_index": 0, "offset": offset}]}]
    row = client.call(ApiKey.DELETE_RECORDS, 2, topics=request, timeout=timeout_ms).topics[0].partitions[0]
    return row.error_code, row.low_watermark


def alter(
    client: Client, topic: str, *changes: tuple[str, int, str | None], check: bool = False
) -> tuple[int, str | None]:
    configs = [{"name": name, "config_operation": how, "value": value} for name, how, value in changes]
    request = [{"resource_type": TOPIC, "resource_name": topic, "configs": configs}]
    row = client.call(ApiKey.INCREMENTAL_ALTER_CONFIGS, 1, resources=request, validate_only=check).responses[0]
    return row.error_code, row.error_message


def describe(client: Client, kind: int, name: str) -> dict[str, tuple[str | None, int]]:
    request = [{"resource_type": kind, "resource_name": name, "configuration_keys": None}]
    answer = client.call(
        ApiKey.DESCRIBE_CONFIGS, 4, resources=request, include_synonyms=True, include_documentation=True
    )
    assert answer.results[0].error_code == ErrorCode.NONE, answer.results[0].error_message
    return {row.name: (row.value, row.config_source) for row in answer.results[0].configs}


def test_deleted_records_stay_deleted_after_restart(tmp_path: Path) -> None:
    with running(tmp_path) as broker, Client(broker.address) as client:
        client.create("t")
        for _ in range(4):
            client.produce("t", batch(10))
        assert delete_records(client, "t", 41) == (ErrorCode.OFFSET_OUT_OF_RANGE, -1)
        assert delete_records(client, "unknown", 0) == (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1)
        assert delete_records(client, "t", 15) == (ErrorCode.NONE, 15)
        assert delete_records(client, "t", 3) == (ErrorCode.NONE, 15)  # It never moves backward.
        assert client.fetch("t", 14).error_code == ErrorCode.OFFSET_OUT_OF_RANGE
        assert client.list_offsets("t", -2).offset == 15
    with running(tmp_path) as broker, Client(broker.address) as client:
        assert client.list_offsets("t", -2).offset == 15
        assert offsets_of(client.fetch("t", 15).records)[0] <= 15
        assert delete_records(client, "t", -1) == (ErrorCode.NONE, 40)


def test_compacted_topic_rejects_delete_records(tmp_path: Path) -> None:
    with running(tmp_path) as broker, Client(broker.address) as client:
        client.create("c", **{"cleanup.policy": "compact"})
        assert delete_records(client, "c", 0) == (ErrorCode.POLICY_VIOLATION, -1)


def unpublished(broker: RunningBroker) -> int | None:
    document = broker.run(broker.broker.status())
    rows = document["partitions"]
    assert isinstance(rows, list)
    found: int | None = rows[0]["unpublished_log_start"]
    return found


def test_delete_records_waits_for_the_head_until_its_timeout(tmp_path: Path) -> None:
    tier = FileTier(tmp_path / "bucket")
    with running(tmp_path, tier) as broker, Client(broker.address) as client:
        client.create("t")
        client.produce("t", batch(10))
        assert delete_records(client, "t", 5) == (ErrorCode.NONE, 5)
        assert len(tier.heads) == 1
        assert unpublished(broker) is None
        tier.error = RemoteUnavailable
        assert delete_records(client, "t", 7, timeout_ms=50) == (ErrorCode.NONE, 7)
        assert unpublished(broker) == 7


def test_request_below_the_log_start_fails_unless_the_tierer_records_it(tmp_path: Path) -> None:
    tier = FileTier(tmp_path / "bucket")
    tier.record_deletion = AsyncMock(side_effect=RemoteUnavailable("the tierer is restarting"))
    with running(tmp_path, tier) as broker, Client(broker.address) as client:
        client.create("t")
        client.produce("t", batch(10))
        assert delete_records(client, "t", 7, timeout_ms=50) == (ErrorCode.NONE, 7)
        assert delete_records(client, "t", 5, timeout_ms=50) == (ErrorCode.REQUEST_TIMED_OUT, -1)
        tier.record_deletion = AsyncMock()
        assert delete_records(client, "t", 5, timeout_ms=50) == (ErrorCode.NONE, 7)


def test_head_update_is_retried_after_disk_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delete_records_api, "_RETRY_DELAY_S", 0.01)
    tier = FileTier(tmp_path / "bucket")
    with running(tmp_path, tier) as broker, Client(broker.address) as client:
        client.create("t")
        client.produce("t", batch(10))
        tier.error = DiskFull
        assert delete_records(client, "t", 7, timeout_ms=50) == (ErrorCode.NONE, 7)
        tier.error = None
        until("the head is written", lambda: unpublished(broker) is None)


def grow(client: Client, count: int, *, check: bool = False) -> int:
    request = [{"name": "t", "count": count, "assignments": None}]
    answer = client.call(ApiKey.CREATE_PARTITIONS, 3, topics=request, timeout=1000, validate_only=check)
    code: int = answer.results[0].error_code
    return code


def test_added_partitions_survive_restart(tmp_path: Path) -> None:
    with running(tmp_path) as broker, Client(broker.address) as client:
        client.create("t", 2)
        assert grow(client, 5, check=True) == ErrorCode.NONE
        assert grow(client, 2) == grow(client, 1) == ErrorCode.INVALID_PARTITIONS
        assert grow(client, 4) == ErrorCode.NONE
        assert client.produce("t", batch(), 3).error_code == ErrorCode.NONE
        assert client.produce("t", batch(), 4).error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    with running(tmp_path) as broker, Client(broker.address) as client:
        assert offsets_of(client.fetch("t", 0, 3).records) == [0, 1, 2]


@pytest.mark.parametrize("check", [False, True])
def test_excessive_partition_count_is_rejected_in_bounded_memory(tmp_path: Path, check: bool) -> None:
    count = 5_000_000  # a list of this many numbers takes 200 MB
    with running(tmp_path) as broker, Client(broker.address) as client:
        client.create("t", 1)
        tracemalloc.start()
        try:
            assert grow(client, count, check=check) == ErrorCode.INVALID_PARTITIONS
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak_bytes < 20_000_000


@pytest.mark.parametrize("count", [3, 5])
def test_retry_creates_partitions_that_failed_with_disk_full(
    tmp_path: Path, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running(tmp_path) as broker, Client(broker.address) as client:
        client.create("t", 1)
        make = broker.directories[0].make

        def fail_partition_1(tp: TopicPartition, *rest: Any) -> Any:
            if tp.partition == 1:
                raise DiskFull("no space")
            return make(tp, *rest)

        monkeypatch.setattr(broker.directories[0], "make", fail_partition_1)
        assert grow(client, 3) == grow(client, 3) == ErrorCode.KAFKA_STORAGE_ERROR
        assert client.produce("t", batch(), 2).error_code == ErrorCode.NONE
        monkeypatch.undo()
        assert grow(client, 2) == ErrorCode.INVALID_PARTITIONS
        assert grow(client, count) == ErrorCode.NONE
        codes = [client.produce("t", batch(), number).error_code for number in range(count)]
        assert codes == [ErrorCode.NONE] * count
        assert grow(client, count) == ErrorCode.INVALID_PARTITIONS


def test_config_changes_apply_immediately_and_persist(tmp_path: Path) -> None:
    with running(tmp_path) as broker, Client(broker.address) as client:
        client.create("t")
        assert describe(client, TOPIC, "t")["max.message.bytes"][1] == 5  # built in
        assert alter(client, "t", ("max.message.bytes", SET, "100")) == (ErrorCode.NONE, None)
        assert client.produce("t", batch(3)).error_code == ErrorCode.MESSAGE_TOO_LARGE
        assert describe(client, TOPIC, "t")["max.message.bytes"] == ("100", 1)
        assert alter(client, "t", ("max.message.bytes", DELETE, None), check=True)[0] == ErrorCode.NONE
    with running(tmp_path) as broker, Client(broker.address) as client:
        assert client.produce("t", batch(3)).error_code == ErrorCode.MESSAGE_TOO_LARGE
        assert alter(client, "t", ("max.message.bytes", DELETE, None))[0] == ErrorCode.NONE
        assert client.produce("t", batch(3)).error_code == ErrorCode.NONE


def test_append_and_subtract_on_list_settings(tmp_path: Path) -> None:
    with running(tmp_path) as broker, Client(broker.address) as client:
        client.create("t", **{"cleanup.policy": "delete"})
        assert alter(client, "t", ("cleanup.policy", APPEND, "compact"))[0] == ErrorCode.NONE
        assert describe(client, TOPIC, "t")["cleanup.policy"][0] == "delete,compact"
        assert alter(client, "t", ("cleanup.policy", SUBTRACT, "delete"))[0] == ErrorCode.NONE
        assert describe(client, TOPIC, "t")["cleanup.policy"][0] == "compact"
        assert alter(client, "t", ("cleanup.policy", SUBTRACT, "compact"))[0] == ErrorCode.NONE
        assert describe(client, TOPIC, "t")["cleanup.policy"][0] == "", "as in Kafka: nothing happens to old data"
        settings = broker.log("t").settings
        assert (settings.deletes, settings.compacted) == (False, False)


def test_append_extends_the_default_value_of_a_list(tmp_path: Path) -> None:
    """As in Kafka. Setting the policy to just `compact` would disable retention."""
    with running(tmp_path) as broker, Client(broker.address) as client:
        client.create("t")
        assert alter(client, "t", ("cleanup.policy", APPEND, "compact"))[0] == ErrorCode.NONE
        assert describe(client, TOPIC, "t")["cleanup.policy"][0] == "delete,compact"
        assert alter(client, "t", ("cleanup.policy", SUBTRACT, "delete"))[0] == ErrorCode.NONE
        assert describe(client, TOPIC, "t")["cleanup.policy"][0] == "compact"


def test_invalid_changes_are_rejected_with_kafkas_messages(tmp_path: Path) -> None:
    with running(tmp_path, FileTier(tmp_path / "bucket")) as broker, Client(broker.address) as client:
        client.create("t")
        unknown = alter(client, "t", ("bogus.key", SET, "1"))
        assert unknown == (ErrorCode.INVALID_CONFIG, "Unknown topic config name: bogus.key")
        low = alter(client, "t", ("retention.ms", SET, "-7"))
        assert low == (
            ErrorCode.INVALID_CONFIG,
            "Invalid value -7 for configuration retention.ms: Value must be at least -1",
        )
        code, text = alter(client, "t", ("remote.storage.enable", SET, "false"))
        assert code == ErrorCode.INVALID_CONFIG
        assert "remote.log.copy.disable" in (text or "")
        assert alter(client, "unknown", ("retention.ms", SET, "1"))[0] == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        twice = alter(client, "t", ("retention.ms", SET, "1"), ("retention.ms", SET, "2"))
        assert twice[0] == ErrorCode.INVALID_REQUEST


def test_legacy_alter_configs_replaces_all_overrides(tmp_path: Path) -> None:
    with running(tmp_path) as broker, Client(broker.address) as client:
        client.create("t", **{"retention.ms": "5000"})
        configs = [{"name": "segment.ms", "value": "60000"}]
        request = [{"resource_type": TOPIC, "resource_name": "t", "configs": configs}]
        assert client.call(ApiKey.ALTER_CONFIGS, 2, resources=request, validate_only=False).responses[0].error_code == 0
        described = describe(client, TOPIC, "t")
        assert (described["segment.ms"], described["retention.ms"][1]) == (("60000", 1), 5)


def test_broker_configs_are_described_without_secrets(tmp_path: Path) -> None:
    with running(tmp_path) as broker, Client(broker.address) as client:
        described = describe(client, BROKER, "1")
        assert described["advertised.listeners"][0] == "PLAINTEXT://{}:{}".format(*broker.address)
        assert described["num.partitions"][0] == "1"
        assert described["remote.s3.secret.access.key"][0] is None


def test_group_has_the_timeouts_of_the_broker(tmp_path: Path) -> None:
    with running(tmp_path) as broker, Client(broker.address) as client:
        of_broker = describe(client, BROKER, "1")
        names = "consumer.session.timeout.ms", "consumer.heartbeat.interval.ms"
        assert describe(client, GROUP, "any") == {name: of_broker[f"group.{name}"] for name in names}


def test_fenced_broker_neither_deletes_records_nor_changes_topics(tmp_path: Path) -> None:
    """The changes would take effect if it took the bucket back."""
    tier = FileTier(tmp_path / "bucket")
    with running(tmp_path, tier=tier) as broker, Client(broker.address) as client:
        client.create("t")
        client.produce("t", batch())
        tier.claim = Claim(state=ClaimState.LOST, epoch=1, detail="another instance")
        assert delete_records(client, "t", 2) == (ErrorCode.NOT_LEADER_OR_FOLLOWER, -1)
        code, message = alter(client, "t", ("retention.ms", SET, "1"))
        assert (code, "another instance has claimed" in message) == (ErrorCode.POLICY_VIOLATION, True)
        assert broker.log("t").log_start == 0
