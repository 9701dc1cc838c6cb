"""Corrupt records in the internal topics: what stops, what continues, and what is reported."""

from pathlib import Path
from typing import Any

import pytest

from broker.client import Client
from broker.running import RunningBroker, running
from tierd.broker.monitoring.problems import list_problems
from tierd.broker.transactions.state_store import encode_key
from tierd.config.model import TransactionSettings
from tierd.config.topic_names import OFFSETS_TOPIC, TRANSACTIONS_TOPIC
from tierd.protocol.codes import ApiKey
from tierd.protocol.offset_records import CommitKey, encode_commit_key
from tierd.status.problems import ProblemKind
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

COORDINATOR_NOT_AVAILABLE = 15
ONE_PARTITION: dict[str, Any] = {"offsets_topic_partitions": 1, "transactions": TransactionSettings(topic_partitions=1)}


def init(client: Client, name: str) -> int:
    request = {"transactional_id": name, "transaction_timeout": 60_000, "producer_id": -1, "producer_epoch": -1}
    return int(client.call(ApiKey.INIT_PRODUCER_ID, 5, **request).error_code)


def commit(client: Client, group: str) -> int:
    part = {"partition_index": 0, "committed_offset": 7, "committed_leader_epoch": -1, "committed_metadata": ""}
    request = {"group_id": group, "generation_id_or_member_epoch": -1, "member_id": "", "group_instance_id": None}
    response = client.call(ApiKey.OFFSET_COMMIT, 8, **request, topics=[{"name": "t", "partitions": [part]}])
    return int(response.topics[0].partitions[0].error_code)


def offset(client: Client, group: str) -> tuple[int, int]:
    request = [{"group_id": group, "topics": [{"name": "t", "partition_indexes": [0]}]}]
    response = client.call(ApiKey.OFFSET_FETCH, 8, groups=request, require_stable=False).groups[0]
    return int(response.error_code), response.topics[0].partitions[0].committed_offset if response.topics else -1


def begin(root: Path) -> None:
    """Create two transactional ids and two groups."""
    with running(root, **ONE_PARTITION) as broker, Client(broker.address) as client:
        client.create("t")
        for name in ("x", "y"):
            assert (init(client, name), commit(client, name)) == (0, 0)


def put(root: Path, topic: str, key: bytes, value: bytes) -> int:
    """Append a raw record and return its offset."""
    with running(root, **ONE_PARTITION) as broker:
        batch = memoryview(bytearray(encode_batch([Record(0, 1, key, value)])))
        return broker.call(lambda: broker.log(topic).append(batch, now_ms=1, internal=True)).first_offset


def reported_problems(broker: RunningBroker) -> list[str]:
    found = broker.call(lambda: list_problems(broker.partitions))
    assert {problem.kind for problem in found} <= {ProblemKind.UNREADABLE}
    return [str(problem) for problem in found]


def flip(root: Path, topic: str) -> None:
    """Flip one bit in the records of the first batch."""
    [path] = (root / "data" / f"{topic}-0").glob("*.log")
    raw = bytearray(path.read_bytes())
    raw[70] ^= 0x40
    path.write_bytes(raw)


def test_undecodable_transaction_blocks_only_its_id(tmp_path: Path) -> None:
    begin(tmp_path)
    at = put(tmp_path, TRANSACTIONS_TOPIC, encode_key("x"), b"\0\x63later")
    with running(tmp_path, **ONE_PARTITION) as broker, Client(broker.address) as client:
        assert [init(client, name) for name in ("x", "y", "new")] == [COORDINATOR_NOT_AVAILABLE, 0, 0]
        listed = client.call(ApiKey.LIST_TRANSACTIONS, 1, state_filters=(), producer_id_filters=(), duration_filter=-1)
        assert listed.error_code == 0
        assert {row.transactional_id for row in listed.transaction_states} == {"y", "new"}
        [line] = reported_problems(broker)
        assert line.startswith(f"{TRANSACTIONS_TOPIC}-0: offset {at}: cannot decode transaction metadata: ")
        assert "'x'" in line


def test_undecodable_offset_blocks_only_its_group(tmp_path: Path) -> None:
    begin(tmp_path)
    key = encode_commit_key(CommitKey("x", "t", 0))
    at = put(tmp_path, OFFSETS_TOPIC, key, b"\0\x63later")
    with running(tmp_path, **ONE_PARTITION) as broker, Client(broker.address) as client:
        assert (offset(client, "x")[0], offset(client, "y"), commit(client, "x")) == (
            COORDINATOR_NOT_AVAILABLE,
            (0, 7),
            COORDINATOR_NOT_AVAILABLE,
        )
        [line] = reported_problems(broker)
        assert line.startswith(f"{OFFSETS_TOPIC}-0: offset {at}: cannot decode committed offset: ")
        assert "'x'" in line
    put(tmp_path, OFFSETS_TOPIC, key, b"")
    put(tmp_path, OFFSETS_TOPIC, key, bytes.fromhex("0003 0000000000000009 ffffffff 0000 0000000000000001"))
    with running(tmp_path, **ONE_PARTITION) as broker, Client(broker.address) as client:
        assert offset(client, "x") == (0, 9), "the latest record of a key wins"
        assert reported_problems(broker) == []


@pytest.mark.parametrize("topic", [TRANSACTIONS_TOPIC, OFFSETS_TOPIC])
def test_crc_error_blocks_the_partition_until_it_is_repaired(tmp_path: Path, topic: str) -> None:
    begin(tmp_path)
    flip(tmp_path, topic)
    with running(tmp_path, **ONE_PARTITION) as broker, Client(broker.address) as client:
        ask = init if topic == TRANSACTIONS_TOPIC else commit
        assert [ask(client, name) for name in ("x", "y", "new")] == [COORDINATOR_NOT_AVAILABLE] * 3
        [line] = reported_problems(broker)
        assert line.startswith(f"{topic}-0: its ")
        assert line.endswith("offset 0: the CRC of the batch does not match")
        flip(tmp_path, topic)
        while ask(client, "x"):
            pass
        assert reported_problems(broker) == []


@pytest.mark.parametrize("topic", [TRANSACTIONS_TOPIC, OFFSETS_TOPIC])
def test_partition_without_files_starts_empty(tmp_path: Path, topic: str) -> None:
    begin(tmp_path)
    for path in (tmp_path / "data" / f"{topic}-0").iterdir():
        if path.name != "partition.metadata":
            path.unlink()
    with running(tmp_path, **ONE_PARTITION) as broker, Client(broker.address) as client:
        assert (init(client, "x"), commit(client, "x"), reported_problems(broker)) == (0, 0, [])
