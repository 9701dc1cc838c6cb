"""Recognizing that the source of a replay is its target, and choosing an earlier topic instead."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from tierd.base.ids import Uuid
from tierd.query.records.selection import Selection
from tierd.recovery.replay import source_resolver
from tierd.recovery.replay.progress import ReplayKey
from tierd.recovery.replay.target_settings import TargetTopic
from tierd.remote.format.topic_files import TopicHistory, TopicIdFile
from tierd.remote.format.views import ArchivedTopic

ID, KAFKA_ID, OTHER_ID = (Uuid(bytes([number]) * 16) for number in (1, 2, 3))
SOURCE = ArchivedTopic(name="t", topic_id=ID, created_ms=0, config={}, partitions=(SimpleNamespace(log_end=5),))
OLDER = [replace(SOURCE, name=f"t.{topic_id}", topic_id=topic_id) for topic_id in (KAFKA_ID, OTHER_ID)]


def key(topic, **filters):
    return ReplayKey("archive", str(topic.topic_id), "t", Selection(**filters))


@pytest.mark.parametrize(
    ("name", "expected"),
    [("t", "t"), (f"t.{ID}", "t"), (f"t.{OTHER_ID}",) * 2, (f"__consumer_offsets.{ID}",) * 2],
)
def test_default_target_is_the_original_name(name, expected):
    assert source_resolver.default_target(replace(SOURCE, name=name)) == expected


@pytest.mark.parametrize(
    ("name", "history", "target_id", "cluster_id", "expected"),
    [
        ("t", None, ID, "other", True),
        ("t", None, OTHER_ID, "archived", False),
        ("t", None, None, "archived", True),
        ("t", None, None, "other", False),
        ("t", {"cluster_id": "imported"}, None, "imported", True),
        ("t", {}, KAFKA_ID, "archived", True),
        ("t", {"kafka_topic_id": KAFKA_ID}, KAFKA_ID, "other", True),
        ("t", {"kafka_topic_id": KAFKA_ID}, OTHER_ID, "archived", False),
        (f"t.{ID}", {}, None, "archived", False),
    ],
)
def test_identity_is_the_topic_id_or_else_the_name_and_cluster(name, history, target_id, cluster_id, expected):
    histories = () if history is None else (TopicHistory(topic_id=ID, created_ms=0, **history),)
    target, assigned = (
        TargetTopic("t", target_id and str(target_id), 1, {}),
        TopicIdFile(topic="t", histories=histories),
    )
    source = replace(SOURCE, name=name)
    assert source_resolver.has_same_identity(source, target, assigned, cluster_id, "archived") is expected


def test_copy_that_is_behind_the_archive_may_catch_up_and_resume():
    assert source_resolver.is_other_log(SOURCE, {0: 4}, [])
    assert source_resolver.is_other_log(SOURCE, {0: 9}, [key(SOURCE)])
    assert not source_resolver.is_other_log(SOURCE, {0: 5}, [key(OLDER[0])])


def test_earlier_topic_is_resumed_only_if_the_progress_is_unambiguous():
    first, second = OLDER
    replays = [key(first, limit=1), key(second, limit=2)]
    assert source_resolver.find_resumed(OLDER, replays, Selection(limit=2)) == second
    assert source_resolver.find_resumed(OLDER, replays[:1], Selection(limit=2)) == first
    assert source_resolver.find_resumed(OLDER, replays, Selection()) is None
    assert source_resolver.find_resumed(OLDER, [], Selection()) is None
