"""How the broker applies replica updates and end offset changes, also after a tierer restart."""

from collections.abc import Callable, Iterable
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.config.model import RemoteSettings
from tierd.daemon.tierer.client import TiererClient
from tierd.daemon.tierer.messages import ReplicaChanges, end_offsets_changed
from tierd.daemon.tierer.sessions import WatchSession
from tierd.ipc.rpc import pack
from tierd.remote.format.views import ArchivedTopic
from tierd.storage.view import FollowedPartition
from tierd.tiering.interface.options import TiererOptions
from tierd.watch.model.replicas import EndOffsets

TOPIC_ID = Uuid(bytes(range(16)))


class Tails:
    tell: Callable[[tuple[PartitionId, ...]], None]


class FakeReplicaSink:
    """Records the high watermarks that clients would see."""

    def __init__(self) -> None:
        self.tails = Tails()
        self.ends: dict[int, int] = {}

    def update_topics(self, topics: Iterable[ArchivedTopic], removed: Iterable[Uuid]) -> None:
        raise AssertionError("no topic changes are expected")

    def follow(self, partitions: Iterable[FollowedPartition], removed: Iterable[PartitionId]) -> None:
        for part in removed:
            del self.ends[part.partition]
        self.ends.update((one.id.partition, one.high_watermark) for one in partitions)


def replica(number: int, end: int = 10) -> FollowedPartition:
    return FollowedPartition(
        name=TopicPartition("t", number),
        id=PartitionId(TOPIC_ID, number),
        topic_partitions=9,
        directories=(Path("/kafka/t"),),
        start=0,
        active_base=0,
        high_watermark=end,
        last_stable=end,
        leader_epoch=0,
    )


@pytest.fixture
def sink() -> FakeReplicaSink:
    return FakeReplicaSink()


@pytest.fixture
def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> TiererClient:
    """A client without a tierer process. The tests deliver its messages."""
    monkeypatch.setattr(TiererClient, "subscribe", lambda *_: None)
    return TiererClient(
        TiererOptions(remote=RemoteSettings(url="file:/nowhere"), state_dir=tmp_path, node_id=1), FakeClock()
    )


def test_end_offset_updates_apply_to_known_replicas_only(client: TiererClient, sink: FakeReplicaSink) -> None:
    WatchSession(client, sink)._apply_replicas(ReplicaChanges((replica(0), replica(1)), ()))
    ends = EndOffsets(high_watermark=17, last_stable=16, leader_epoch=0)
    change = end_offsets_changed({PartitionId(TOPIC_ID, 1): ends, PartitionId(TOPIC_ID, 5): ends})
    client.rpc.receive(pack(change.name, 0, change[1:]), [])
    assert sink.ends == {0: 10, 1: 17}


def test_replicas_that_a_restarted_tierer_does_not_report_are_removed(
    client: TiererClient, sink: FakeReplicaSink
) -> None:
    session = WatchSession(client, sink)
    session._apply_replicas(ReplicaChanges((replica(0), replica(1), replica(2)), ()))
    session._unconfirmed = set(session._replicas)
    session._apply_replicas(ReplicaChanges((replica(0, 20),), (), complete=False))
    assert sink.ends == {0: 20, 1: 10, 2: 10}
    session._apply_replicas(ReplicaChanges((replica(2),), (), complete=True))
    assert sink.ends == {0: 20, 2: 10}
