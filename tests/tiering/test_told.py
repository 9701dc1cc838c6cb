"""What changes while no tierer is open is told to the next one, in the opening or right behind it."""

from tierd.base.ids import Uuid
from tierd.ipc.rpc import Notification
from tierd.tiering.model.options import TopicState
from tierd.tiering.service import messages as m
from tierd.tiering.service.local_state_cache import LocalStateCache

KEPT, GONE = Uuid(b"k" * 16), Uuid(b"g" * 16)


class Tierer:
    def __init__(self, *topics: TopicState) -> None:
        self.open = False
        self.heard: list[Notification] = []
        self.told = LocalStateCache([], topics, lambda: self.open, self.heard.append)

    def topics_at_start(self) -> list[TopicState]:
        return list(self.told.snapshot()[1])


def topic(topic_id: Uuid, **config: str) -> TopicState:
    return TopicState(topic="t", topic_id=topic_id, partitions=1, config=config, created_ms=1, adopted=False)


def test_what_changes_before_the_start_is_told_with_it() -> None:
    tierer = Tierer(topic(KEPT))
    tierer.told.topic_changed(topic(KEPT, a="1"))
    assert tierer.topics_at_start() == [topic(KEPT, a="1")]
    tierer.open = True
    tierer.told.flush()
    assert tierer.heard == []


def test_what_changes_during_the_start_is_told_once_behind_it() -> None:
    tierer = Tierer(topic(KEPT))
    tierer.topics_at_start()
    tierer.told.topic_changed(topic(KEPT, a="1"))
    tierer.told.topic_changed(topic(KEPT, a="2"))
    tierer.told.topic_changed(topic(GONE))
    tierer.told.forget_topic(GONE)
    tierer.open = True
    tierer.told.flush()
    tierer.told.flush()
    assert tierer.heard == [m.TopicChanged(topic(KEPT, a="2"))]


def test_an_open_tierer_hears_at_once_and_the_next_one_again() -> None:
    tierer = Tierer()
    tierer.open = True
    tierer.told.topic_changed(topic(KEPT))
    tierer.told.topic_deleted("t", KEPT, 1, deleted_ms=7)
    first, second = tierer.heard
    assert first == m.TopicChanged(topic(KEPT))
    assert isinstance(second, m.TopicChanged)
    assert (second.state.deleted_ms, second.state.created_ms) == (7, 1)
    assert tierer.topics_at_start() == [second.state]
