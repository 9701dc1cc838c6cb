"""Topic settings, which every partition's view repeats, are cheap to send and to keep."""

import pickle
from dataclasses import replace

from tierd.base.ids import Uuid
from tierd.config.topic_settings import TopicSettings


def test_equal_topic_settings_and_ids_are_sent_briefly_and_shared() -> None:
    settings = TopicSettings(cleanup_policy=frozenset({"compact"}), segment_ms=None)
    messages = [pickle.dumps((replace(settings), Uuid(bytes(range(16))))) for _ in range(2)]
    assert len(messages[0]) < 250
    first, second = map(pickle.loads, messages)
    assert first == (settings, Uuid(bytes(range(16))))
    assert first[0] is second[0]
    assert first[1] is second[1]
