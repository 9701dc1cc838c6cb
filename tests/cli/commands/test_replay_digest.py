"""Counting the messages of a replay that differ only in names and numbers."""

from tierd.cli.commands.replay.digest import Digest


def test_similar_messages_are_counted_and_others_are_shown():
    topics = ["a", "b.c", "d-1", "e", "f"]
    lines = [f"{name}-{number}: cannot read {number} offsets with x={name}" for number, name in enumerate(topics)]
    digest = Digest(topics)
    assert digest.condense([*lines, lines[4], "f is compacted"]) == [
        *lines[:3],
        "f is compacted",
        f'2 more like "{lines[0]}", for e-3, f-4 (--json lists all)',
    ]
    assert digest.messages == [*lines, "f is compacted"]


def test_groups_are_counted_by_outcome():
    lines = [f"group my app {name}: 1 offset set" for name in "abc"] + [
        "group d: 2 offsets set",
        "group e: 1 offset kept",
    ]
    assert Digest([]).condense(lines)[3:] == [lines[4], f'1 more like "{lines[0]}", for d (--json lists all)']


def test_all_messages_about_one_topic_are_shown():
    lines = [f"t-{number}: cannot read" for number in range(9)]
    assert Digest(None).condense(lines) == lines
