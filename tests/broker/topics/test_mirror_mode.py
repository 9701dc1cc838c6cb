"""The topics of a mirror: creation with the source's id, refused writes, retirement and promotion."""

import asyncio
from dataclasses import dataclass, field, replace

import pytest

from broker.client import Client, batch, offsets_of
from broker.file_tier import FileTier
from broker.running import running
from kit.fakes.compacting_source import data
from tierd.base.errors import DiskFull, RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.broker.partitions.registry import Registry
from tierd.broker.partitions.topic_changes import LogCreation
from tierd.broker.topics import mirror_mode
from tierd.broker.topics.manager import TopicError
from tierd.protocol.codes import ErrorCode
from tierd.remote.format.views import ClaimState
from tierd.storage.errors import StorageFailed
from tierd.storage.format.batch_header import parse_header
from tierd.storage.state.fetched_outcomes import OUTCOMES_FILE, is_mirrored
from tierd.storage.view import AbortedTxn

OLD, NEW = Uuid(b"o" * 16), Uuid(b"n" * 16)


@dataclass
class MirrorTier(FileTier):
    steps: list[str] = field(default_factory=list)

    async def retire_topic(self, topic_id):
        self.steps.append("retire")
        if len(self.steps) == 1:
            raise RemoteUnavailable("the bucket is unavailable")

    def topic_removed(self, topic_id):
        self.steps.append("removed")


@pytest.fixture
def broker(tmp_path, monkeypatch):
    monkeypatch.setattr(mirror_mode, "RETIRE_POLL_S", 0.001)
    with running(tmp_path, MirrorTier(tmp_path / "tier"), mode="mirror") as started:
        yield started


def ensure(broker, topic_id=OLD, partitions=1):
    return broker.run(broker.broker.components.mirrored_logs.ensure_topic("t", topic_id, partitions))


def append(broker, *batches, aborted=()):
    partition, logs, raw = broker.partitions.get("t", 0), broker.broker.components.mirrored_logs, b"".join(batches)
    offset = partition.log.log_end
    broker.call(lambda: logs.append(partition, memoryview(raw), aborted, fetch_offset=offset, high_watermark=99))
    return partition


def test_a_topic_has_the_given_id_and_only_grows(broker):
    assert [len(ensure(broker, partitions=count).partitions) for count in (1, 3, 2)] == [1, 3, 3]
    assert broker.log("t", 2).topic_id == OLD
    with pytest.raises(TopicError, match=str(OLD)):
        ensure(broker, NEW)


def test_a_failed_creation_is_completed_and_never_a_deletion(broker, monkeypatch):
    def fail(*_):
        raise DiskFull("full")

    with monkeypatch.context() as patch:
        patch.setattr(LogCreation, "run", fail)
        patch.setattr(Registry, "forget", fail)
        with pytest.raises(DiskFull):
            ensure(broker)
    assert broker.registry.deleted() == []
    assert ensure(broker).is_complete


def test_clients_read_but_change_nothing(broker):
    ensure(broker)
    append(broker, data(0), data(4, 2))
    with Client(broker.address) as client:
        assert offsets_of(client.fetch("t", 0).records) == [0, 4, 5]
        assert client.produce("t", batch()).error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
        assert client.call(20, 5, topic_names=["t"], timeout=1000).responses[0].error_code != 0
    assert broker.log("t").log_end == 6


def test_a_fenced_mirror_appends_nothing(broker):
    partition = ensure(broker).partitions[0]
    broker.tier.claim = replace(broker.tier.claim, state=ClaimState.LOST)
    assert not broker.broker.components.mirrored_logs.can_append(partition)
    with pytest.raises(StorageFailed, match="fenced"):
        append(broker, data(0))


def test_retirement_keeps_the_outcomes_waits_for_the_upload_and_leaves_no_tombstone(broker):
    topic, tier = ensure(broker, partitions=2), broker.tier
    partition = append(broker, data(0, 1, 7), data(1, 1, 8), aborted=[(7, 0)])

    async def retire():
        task = asyncio.create_task(broker.broker.components.mirrored_logs.retire(topic))
        while not any(view.recovery_point == view.last_stable == 4 for view in tier.views):
            await asyncio.sleep(0.001)
        assert (partition.log.aborted(0, 4), tier.steps, task.done()) == ((AbortedTxn(7, 0),), [], False)
        broker.local.remote_changed(tier.hold(partition.log, 4))
        await task

    broker.run(retire())
    assert tier.steps == ["retire", "retire", "removed"]
    assert (broker.registry.topics(), broker.registry.deleted(), tier.deleted) == ([], [], [])
    assert not partition.log.directory.exists()
    assert ensure(broker, NEW).partitions[0].log.log_end == 0


def test_a_lost_outcome_is_committed_only_if_the_source_has_an_unlisted_batch(tmp_path):
    async def read_source(offset):
        return parse_header(data(2, 1, 7)) if offset <= 2 else None

    with running(tmp_path, FileTier(tmp_path / "tier"), mode="mirror") as broker:
        ensure(broker)
        (append(broker, data(0, 1, 7), data(1, 1, 8), data(2, 1, 7)).log.directory / OUTCOMES_FILE).unlink()
    with running(tmp_path, FileTier(tmp_path / "tier"), mode="mirror") as broker:
        partition = broker.partitions.get("t", 0)
        broker.run(broker.broker.components.mirrored_logs.find_unknown_transactions(partition, 0, read_source))
        assert broker.call(lambda: broker.broker.components.mirrored_logs.list_unknown_transactions(partition)) == [
            (1, 2)
        ]
        append(broker, data(9))
        assert (partition.log.aborted(0, 10), partition.log.last_stable) == ((AbortedTxn(8, 1),), 10)


def test_open_transactions_stay_open_until_promotion(tmp_path):
    with running(tmp_path, FileTier(tmp_path / "tier"), mode="mirror") as broker:
        ensure(broker)
        append(broker, data(0, 1, 7))
    with running(tmp_path, FileTier(tmp_path / "tier")) as broker, Client(broker.address) as client:
        log = broker.log("t")
        assert (log.first_open, is_mirrored(log.directory)) == ((0, 7), True)
        broker.run(broker.broker.components.transaction_recovery.abort_orphaned())
        assert (log.aborted(0, 2), log.recovery_point, is_mirrored(log.directory)) == ((AbortedTxn(7, 0),), 2, False)
        assert client.produce("t", batch()).base_offset == 2
