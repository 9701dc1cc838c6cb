"""Archive mode serves buckets recorded from Kafka with Aiven's plugin, read-only."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from broker.client import Client, batch
from kit.golden import golden
from kit.harnesses.daemon_ops import until
from kit.servers.archive_daemon import InProcessArchive, aiven_bucket, fetch_until, fetched, local, serving, tree
from tierd.broker.security.acl_binding import operation_bits
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.daemon.offline.status import offline_status
from tierd.protocol.codes import ErrorCode, Operation
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.indexes import parse_txn_index

PLAIN_END, TXN_END = 240, 216
REFUSED = ErrorCode.TOPIC_AUTHORIZATION_FAILED


@dataclass
class Case:
    """An archive-mode daemon on two recorded buckets, and the bucket's files before it started."""

    archive: InProcessArchive
    bucket: Path
    before: dict[str, tuple[int, bytes]]


@pytest.fixture(scope="module")
def case(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Case]:
    root = tmp_path_factory.mktemp("archive")
    bucket = aiven_bucket(root / "bucket", "plain", "txn")
    before = tree(bucket)
    with serving(bucket, root / "state") as archive:
        yield Case(archive, bucket, before)


@pytest.fixture
def client(case: Case) -> Iterator[Client]:
    with Client(case.archive.address) as client:
        yield client


@pytest.mark.parametrize(("topic", "end"), [("plain", PLAIN_END), ("txn", TXN_END)])
@pytest.mark.parametrize("isolation", [0, 1])
def test_every_byte_of_the_sources_is_served(client: Client, topic: str, end: int, isolation: int) -> None:
    expected = local(topic, topic, end)
    assert fetch_until(client, topic, end, isolation_level=isolation, partition_max_bytes=3000) == expected
    at_the_end = client.fetch(topic, end)
    assert (at_the_end.error_code, at_the_end.records or b"") == (0, b"")
    assert (at_the_end.high_watermark, at_the_end.last_stable_offset, at_the_end.log_start_offset) == (end, end, 0)
    assert client.fetch(topic, end + 1).error_code == ErrorCode.OFFSET_OUT_OF_RANGE


def test_fetch_lists_aborted_transactions(client: Client) -> None:
    folder = golden("aiven") / "local-txn" / "txn-0"
    entries = [entry for path in sorted(folder.glob("*.txnindex")) for entry in parse_txn_index(path.read_bytes())]
    for offset in range(0, TXN_END, 7):
        got = fetched(client, "txn", offset, isolation_level=1, partition_max_bytes=1)
        *_, (_, last) = iter_batches(bytes(got.records))
        assert {(txn.producer_id, txn.first_offset) for txn in got.aborted_transactions} == {
            (entry.producer_id, entry.first_offset)
            for entry in entries
            if entry.marker_offset >= offset and entry.first_offset < last.next_offset
        }


def test_list_offsets_by_position_and_timestamp(client: Client) -> None:
    wanted = {-1: PLAIN_END, -2: 0, -4: PLAIN_END}
    assert {at: client.list_offsets("plain", at).offset for at in wanted} == wanted
    assert client.list_offsets("plain", -5, version=9).offset == PLAIN_END - 1
    headers = [header for _, header in iter_batches(local("plain", "plain", PLAIN_END))]
    latest = max(header.max_timestamp_ms for header in headers)
    assert client.list_offsets("plain", -3).timestamp == latest
    assert client.list_offsets("plain", latest + 1).offset == -1
    for header in headers[::9]:
        found = client.list_offsets("plain", header.max_timestamp_ms)
        assert (found.error_code, found.timestamp >= header.max_timestamp_ms) == (0, True)
        assert found.offset <= header.last_offset


def test_epochs_come_from_the_newest_segment(client: Client) -> None:
    assert client.list_offsets("plain", -1).leader_epoch == 2
    assert client.list_offsets("plain", -2).leader_epoch == 0
    request = [{"partition": 0, "current_leader_epoch": -1, "leader_epoch": 1}]
    response = client.call(23, 4, replica_id=-2, topics=[{"topic": "plain", "partitions": request}])
    (found,) = response.topics[0].partitions
    assert (found.leader_epoch, found.end_offset) == (0, 120)


def test_metadata_lists_topics_with_read_only_operations(client: Client) -> None:
    response = client.call(3, 10, topics=None, include_topic_authorized_operations=True)
    shown = {topic.name: topic for topic in response.topics if not topic.is_internal}
    assert sorted(shown) == ["plain", "txn"]
    assert shown["plain"].partitions[0].leader_epoch == 2
    allowed = operation_bits(Operation.READ, Operation.DESCRIBE, Operation.DESCRIBE_CONFIGS)
    assert shown["plain"].topic_authorized_operations == allowed
    missing = client.call(3, 9, topics=[{"name": "nobody"}], allow_auto_topic_creation=True)
    assert missing.topics[0].error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


def test_fetch_by_topic_id(client: Client) -> None:
    (topic,) = (item for item in client.call(3, 12, topics=None).topics if item.name == "txn")
    request = [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1 << 20, "current_leader_epoch": -1}]

    def attempt() -> Any:
        topics = [{"topic_id": topic.topic_id, "partitions": request}]
        fields = {"max_wait": 500, "min_bytes": 1, "max_bytes": 1 << 20, "isolation_level": 0, "session_epoch": -1}
        got = client.call(1, 13, topics=topics, **fields).responses[0].partitions[0]
        assert got.error_code == 0
        return got.records or None

    assert isinstance(topic.topic_id, UUID)
    assert until("records", attempt)


def test_all_writes_are_rejected(client: Client) -> None:
    refused = client.produce("plain", batch())
    assert (refused.error_code, "read-only" in refused.error_message) == (REFUSED, True)
    assert client.produce("plain", None).error_code == REFUSED
    assert client.create("new").error_code == REFUSED
    delete = client.call(20, 4, topic_names=["plain"], timeout=1000)
    assert delete.responses[0].error_code == REFUSED
    more = [{"name": "plain", "count": 3, "assignments": None}]
    grow = client.call(37, 2, topics=more, timeout=1000, validate_only=False)
    assert grow.results[0].error_code == REFUSED
    cut = [{"name": "plain", "partitions": [{"partition_index": 0, "offset": 10}]}]
    assert client.call(21, 2, topics=cut, timeout=1000).topics[0].partitions[0].error_code == REFUSED
    config = [{"name": "retention.ms", "config_operation": 0, "value": "1"}]
    resources = [{"resource_type": 2, "resource_name": "plain", "configs": config}]
    altered = client.call(44, 1, resources=resources, validate_only=False)
    assert altered.responses[0].error_code == REFUSED


def test_init_producer_id_is_rejected_only_for_transactions(client: Client) -> None:
    """An idempotent producer gets an id, and is then rejected for the topic that it writes to."""
    request = {"transaction_timeout": 1000, "producer_id": -1, "producer_epoch": -1}
    assert client.call(22, 4, transactional_id=None, **request).error_code == 0
    denied = client.call(22, 4, transactional_id="t", **request)
    assert denied.error_code == ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    ended = client.call(26, 3, transactional_id="t", producer_id=1, producer_epoch=0, committed=True)
    assert ended.error_code == ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED


def committed(client: Client, group: str, topic: str) -> int:
    topics = [{"name": topic, "partition_indexes": [0]}]

    def attempt() -> Any:
        response = client.call(9, 7, group_id=group, topics=topics, require_stable=False)
        return None if response.error_code == ErrorCode.COORDINATOR_LOAD_IN_PROGRESS else response

    return int(until("the group", attempt).topics[0].partitions[0].committed_offset)


def commit(client: Client, group: str, topic: str, offset: int) -> None:
    part = {"partition_index": 0, "committed_offset": offset, "committed_leader_epoch": -1, "committed_metadata": ""}
    fields = {"group_id": group, "generation_id_or_member_epoch": -1, "member_id": "", "group_instance_id": None}

    def attempt() -> bool:
        client.call(10, 4, coordinator_keys=[group], key_type=0)
        response = client.call(8, 8, topics=[{"name": topic, "partitions": [part]}], **fields)
        return bool(response.topics[0].partitions[0].error_code == 0)

    assert until("the commit", attempt)


def test_status_shows_the_bucket(case: Case) -> None:
    document = case.archive.status()
    assert (document["claim"], document["problems"]) == ("none", [])
    row = case.archive.row("plain")
    assert (row["log_start"], row["local_start"], row["copied_to"], row["log_end"]) == (0, 240, 240, 240)
    assert (row["local_bytes"], row["remote_bytes"]) == (0, len(local("plain", "plain", PLAIN_END)))
    assert (row["waiting"], row["gaps"], row["directory"]) == (None, [], None)


def test_offline_status_matches_the_running_daemon(tmp_path: Path) -> None:
    bucket = aiven_bucket(tmp_path / "bucket", "plain", "txn")
    with serving(bucket, tmp_path / "state") as archive:
        shown = {row["topic"]: row for row in archive.status()["partitions"]}
    document = offline_status(load(CommandLineOptions(state=tmp_path / "state")))
    rows: list[dict[str, Any]] = document["partitions"]  # type: ignore[assignment]
    assert [row["topic"] for row in rows] == ["plain", "txn"]
    for row in rows:
        same = ("topic_id", "log_start", "copied_to", "log_end", "local_bytes", "remote_bytes", "waiting")
        assert [row[key] for key in same] == [shown[row["topic"]][key] for key in same]


@pytest.mark.slow
def test_group_offsets_are_stored_locally_and_not_in_the_bucket(tmp_path: Path) -> None:
    bucket = aiven_bucket(tmp_path / "bucket", "plain")
    before = tree(bucket)
    sets = {"offsets__topic__num__partitions": 1}
    with serving(bucket, tmp_path / "state", **sets) as archive, Client(archive.address) as client:
        assert fetched(client, "plain", 0)
        commit(client, "g", "plain", 17)
    with serving(bucket, tmp_path / "state", **sets) as archive, Client(archive.address) as client:
        assert committed(client, "g", "plain") == 17
    assert tree(bucket) == before


def test_bucket_is_never_modified(case: Case, client: Client) -> None:
    assert fetched(client, "plain", 0)
    assert tree(case.bucket) == case.before
