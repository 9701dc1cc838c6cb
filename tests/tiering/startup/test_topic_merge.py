"""Which value of a setting wins if two descriptions of a topic differ."""

import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest

from tierd.base.ids import Uuid
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.config.topic_changes import RevisedConfig
from tierd.config.topic_precedence import TopicDefaults
from tierd.reader.catalog.remote_segment import TopicState
from tierd.tiering.startup.comparison import merge_topic

TOPIC = TopicState(topic="t", topic_id=Uuid(b"t" * 16), partitions=1, config={}, created_ms=0, adopted=False)
MS, BYTES, ROLL, DELAY = "retention.ms", "retention.bytes", "segment.ms", "tierd.delete.delay.ms"

CASES = {
    "a higher revision wins": ({MS: "9"}, {MS: 1}, {MS: "1"}, {MS: 2}, {MS: "1"}),
    "a revision wins over none": ({MS: "1"}, {MS: 1}, {MS: "9"}, {}, {MS: "1"}),
    "a removal has a revision too": ({}, {MS: 2}, {MS: "1"}, {MS: 1}, {}),
    "a change to an old copy renews only its own setting": (
        {MS: "1", ROLL: "5000"},
        {ROLL: 9},
        {MS: "-1"},
        {MS: 2},
        {MS: "-1", ROLL: "5000"},
    ),
    "without revisions, the longer limit": ({MS: "1"}, {}, {MS: "9"}, {}, {MS: "9"}),
    "without revisions, each longer limit": (
        {MS: "1", BYTES: "9"},
        {},
        {MS: "9", BYTES: "1"},
        {},
        {MS: "9", BYTES: "9"},
    ),
    "without revisions, no compaction": ({"cleanup.policy": "compact"}, {}, {}, {}, {}),
    "without revisions, the longer delete delay": ({DELAY: "1"}, {}, {DELAY: "9"}, {}, {DELAY: "9"}),
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("is_swapped", [False, True])
def test_merge_does_not_depend_on_which_side_is_local(case, is_swapped):
    config, revisions, other_config, other_revisions, expected = CASES[case]
    sides = [
        replace(TOPIC, config=config, revisions=revisions),
        replace(TOPIC, config=other_config, revisions=other_revisions),
    ]
    local, other = reversed(sides) if is_swapped else sides
    assert merge_topic(local, other, TopicDefaults(tiering=True)).config == expected


@pytest.mark.parametrize(
    ("local", "revisions", "later", "expected"),
    [
        ({ROLL: "5000"}, {}, {ROLL: "6000"}, {ROLL: "6000"}),
        ({ROLL: "5000"}, {ROLL: 1}, {ROLL: "6000"}, {ROLL: "5000"}),
        ({MS: "9"}, {}, {MS: "1"}, {MS: "9"}),
        ({MS: "1"}, {MS: 1}, {MS: "9"}, {MS: "9"}),
    ],
)
def test_later_run_without_revisions_never_deletes_more(local, revisions, later, expected):
    mine, theirs = replace(TOPIC, config=local, revisions=revisions), replace(TOPIC, config=later)
    assert merge_topic(mine, theirs, TopicDefaults(tiering=True), is_other_later=True).config == expected


def test_revisions_increase_although_the_clock_goes_back():
    first = RevisedConfig({MS: "1"}, {}).revise({MS: "2"}, now_ms=1_000)
    assert first.revise({ROLL: "5000"}, now_ms=5).revisions == {MS: 1_001, ROLL: 1_001}


def test_change_by_an_earlier_release_gets_the_next_revision(tmp_path):
    row = TopicRow(id=TOPIC.topic_id, name="t", partitions=1, created_ms=0, config={MS: "1"}, revisions={MS: 7})
    with closing(Registry.open(tmp_path / "registry")) as registry:
        registry.add(row)
        assert registry.topics() == [row]
        with closing(sqlite3.connect(tmp_path / "registry")) as db, db:
            db.execute("UPDATE topics SET config = '{}'")
        assert registry.topics()[0].settings == RevisedConfig({}, {MS: 8})
