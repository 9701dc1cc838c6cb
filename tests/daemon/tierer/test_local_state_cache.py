"""Changes made while no tierer is open reach the next one, in its open request or right after it."""

from tierd.base.ids import Uuid
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import LocalStateCache
from tierd.ipc.rpc import Notification
from tierd.reader.catalog.remote_segment import TopicState

KEPT, GONE = Uuid(b"k" * 16), Uuid(b"g" * 16)


class FakeTierer:
    def __init__(self, *topics: TopicState) -> None:
        self.open = False
        self.received: list[Notification] = []
        self.cache = LocalStateCache([], topics, lambda: self.open, self.received.append)

    def topics_at_start(self) -> list[TopicState]:
        return list(self.cache.snapshot()[1])


def topic(topic_id: Uuid, **config: str) -> TopicState:
    return TopicState(topic="t", topic_id=topic_id, partitions=1, config=config, created_ms=1, adopted=False)


def test_change_before_startup_is_in_the_snapshot() -> None:
    tierer = FakeTierer(topic(KEPT))
    tierer.cache.topic_changed(topic(KEPT, a="1"))
    assert tierer.topics_at_start() == [topic(KEPT, a="1")]
    tierer.open = True
    tierer.cache.flush()
    assert tierer.received == []


def test_changes_during_startup_are_sent_once_afterwards() -> None:
    tierer = FakeTierer(topic(KEPT))
    tierer.topics_at_start()
    tierer.cache.topic_changed(topic(KEPT, a="1"))
    tierer.cache.topic_changed(topic(KEPT, a="2"))
    tierer.cache.topic_changed(topic(GONE))
    tierer.cache.forget_topic(GONE)
    tierer.open = True
    tierer.cache.flush()
    tierer.cache.flush()
    assert tierer.received == [m.topic_changed(topic(KEPT, a="2"))]


def test_change_is_sent_at_once_and_kept_for_the_next_tierer() -> None:
    tierer = FakeTierer()
    tierer.open = True
    tierer.cache.topic_changed(topic(KEPT))
    tierer.cache.topic_deleted("t", KEPT, 1, deleted_ms=7)
    first, second = tierer.received
    assert first == m.topic_changed(topic(KEPT))
    (state,) = second.args
    assert (second.name, state.deleted_ms, state.created_ms) == ("topic_changed", 7, 1)
    assert tierer.topics_at_start() == [state]


def test_removed_topic_is_reported_without_a_tombstone_and_then_forgotten() -> None:
    tierer = FakeTierer(topic(KEPT), topic(GONE))
    tierer.topics_at_start()
    tierer.cache.topic_removed(GONE)
    tierer.open = True
    tierer.cache.flush()
    assert (tierer.received, tierer.topics_at_start()) == ([m.topic_removed(GONE)], [topic(KEPT)])
