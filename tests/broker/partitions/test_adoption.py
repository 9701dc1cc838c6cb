"""Adoption of copied, renamed and missing partition directories."""

import shutil
from pathlib import Path

import pytest

from broker.client import Client, batch
from broker.file_tier import FileTier
from broker.running import RunningBroker, running, settings
from kit.fakes.clock import FakeClock
from tierd.base.errors import StartRefused
from tierd.protocol.codes import ApiKey, ErrorCode


@pytest.mark.parametrize("name", ["t.bak-0", "a-1"])
@pytest.mark.parametrize("registry", [True, False])
def test_directory_copied_to_another_topic_name_prevents_startup(tmp_path: Path, name: str, registry: bool) -> None:
    with running(tmp_path) as started, Client(started.address) as client:
        client.create("t")
    shutil.copytree(tmp_path / "data" / "t-0", tmp_path / "data" / name)
    if not registry:
        for path in (tmp_path / "state").glob("registry*"):
            path.unlink()
    started = RunningBroker(started.config, None, FakeClock())
    with pytest.raises(StartRefused, match=r"-\d has the id of topic \S+ \(.*so it was copied"):
        started.start()
    started.call(lambda: started.directories[0].close(False))
    started.registry.close()
    started.end()
    shutil.rmtree(tmp_path / "data" / name)
    with running(tmp_path) as started, Client(started.address) as client:
        assert client.produce("t", batch()).base_offset == 0


def _assert_startup_fails(root: Path, match: str) -> None:
    """Start twice, to check that the checkpoints of the first attempt do not register the copy."""
    for _ in range(2):
        started = RunningBroker(settings(root), None, FakeClock())
        with pytest.raises(StartRefused, match=match):
            started.start()
        started.call(lambda: started.directories[0].close(clean=True))  # noqa: B023 (called at once)
        started.registry.close()
        started.end()


def _forget_registry(root: Path) -> None:
    for path in (root / "state").glob("registry*"):
        path.unlink()


@pytest.mark.parametrize("registry", [True, False])
@pytest.mark.parametrize("number", [1, 5])
def test_directory_copied_to_another_partition_number_prevents_startup(
    tmp_path: Path, number: int, registry: bool
) -> None:
    original, copy = tmp_path / "data" / "t-0", tmp_path / "data" / f"t-{number}"
    with running(tmp_path) as started, Client(started.address) as client:
        client.create("t")
        client.produce("t", batch())
        shutil.copytree(original, tmp_path / "copy")
        assert client.produce("t", batch()).base_offset > 0, "the original goes on"
    if not registry:
        _forget_registry(tmp_path)
    (tmp_path / "copy").rename(copy)
    _assert_startup_fails(tmp_path, rf"t-{number} has the same records as \S+t-0; if it is a copy")
    shutil.rmtree(copy)
    with running(tmp_path) as started:
        assert len(started.partitions.topic("t").partitions) == 1  # type: ignore[union-attr]


def test_hole_in_partition_numbers_prevents_startup(tmp_path: Path) -> None:
    with running(tmp_path) as started, Client(started.address) as client:
        client.create("t")
    shutil.copytree(tmp_path / "data" / "t-0", tmp_path / "data" / "t-2")
    _assert_startup_fails(tmp_path, "t-2 has a partition number that skips t-1 and is not in the registry")
    (tmp_path / "data" / "t-2").rename(tmp_path / "data" / "t-1")  # Allowed: the registry may just be out of date.
    with running(tmp_path) as started:
        assert sorted(started.partitions.topic("t").partitions) == [0, 1]  # type: ignore[union-attr]


def test_interrupted_topic_creation_is_completed_at_startup(tmp_path: Path) -> None:
    with running(tmp_path) as started, Client(started.address) as client:
        client.create("t", partitions=6)
        started.call(lambda: started.registry.unplace(started.registry.placements()))
    for number in (1, 2, 5):
        shutil.rmtree(tmp_path / "data" / f"t-{number}")
    with running(tmp_path) as started:
        assert sorted(started.partitions.topic("t").partitions) == list(range(6))  # type: ignore[union-attr]


def test_adopted_topic_may_lack_partitions(tmp_path: Path) -> None:
    with running(tmp_path) as started, Client(started.address) as client:
        client.create("t", partitions=6)
        for number in range(6):
            client.produce("t", batch(1 + number), partition=number)
    _forget_registry(tmp_path)
    data = tmp_path / "data"
    (data / "t-3").rename(tmp_path / "t-3")
    for number in (0, 1, 2, 4):
        shutil.rmtree(data / f"t-{number}")
    with running(tmp_path) as started:
        assert sorted(started.partitions.topic("t").partitions) == [5]  # type: ignore[union-attr]
    (tmp_path / "t-3").rename(data / "t-3")
    with running(tmp_path) as started:
        assert sorted(started.partitions.topic("t").partitions) == [3, 5]  # type: ignore[union-attr]


def _ask_every_api(client: Client) -> dict[str, int]:
    """Return the error codes of requests for t-0 that an empty log would answer with a reset or a fatal error."""
    row = {"partition": 0, "partition_index": 0, "leader_epoch": 0, "timestamp": -1, "offset": 1}
    topics = [{"name": "t", "topic": "t", "partitions": [row], "partition_indexes": [0]}]
    keys = {
        ApiKey.OFFSET_FOR_LEADER_EPOCH: 4,
        ApiKey.LIST_OFFSETS: 7,
        ApiKey.DELETE_RECORDS: 2,
        ApiKey.DESCRIBE_PRODUCERS: 0,
    }
    codes = {key.name: client.call(key, keys[key], topics=topics).topics[0].partitions[0].error_code for key in keys}
    producer = {"producer_id": 1, "producer_epoch": 0, "base_sequence": 60}
    return codes | {
        "fetch": client.fetch("t", 30).error_code,
        "idempotent": client.produce("t", batch(**producer)).error_code,
        "transactional": client.produce(
            "t", batch(**producer, attributes=0x10), version=12, transactional_id="x"
        ).error_code,
    }


def test_missing_adopted_partition_continues_from_the_bucket(tmp_path: Path) -> None:
    tier = FileTier(tmp_path / "held")
    with running(tmp_path, tier) as started, Client(started.address) as client:
        client.create("t", internal_segment_bytes="1000")
        for _ in range(20):
            client.produce("t", batch())
    _forget_registry(tmp_path)
    with running(tmp_path, tier) as started:
        end = started.log("t").closed()[-1].next_base
        started.copy_and_evict("t", end)
    shutil.rmtree(tmp_path / "data" / "t-0")
    with running(tmp_path, tier) as started, Client(started.address) as client:
        partition = started.partitions.get("t", 0)
        assert partition is not None
        assert (partition.copied_to, started.partitions.waiting) == (end, {partition.id}), (
            "it waits for its producer state"
        )
        assert set(_ask_every_api(client).values()) == {ErrorCode.NOT_LEADER_OR_FOLLOWER}
        (row,) = client.call(ApiKey.METADATA, 12, topics=[{"name": "t"}]).topics[0].partitions
        assert (row.error_code, row.leader_id, row.leader_epoch) == (ErrorCode.LEADER_NOT_AVAILABLE, -1, -1)
