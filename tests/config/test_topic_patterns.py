"""Tables such as `[topics."logs-*"]`."""

import pickle
from itertools import permutations
from pathlib import Path

import pytest

from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load_report
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS, TopicDefaults


def report(*sets):
    return load_report(CommandLineOptions(data=(Path("/d"),), remote="file:/bucket", sets=sets))


@pytest.mark.parametrize(
    "tables",
    [("logs-a", "logs-a*", "logs-*", "*"), ("logs*", "*logs*", "l*", "*"), ("*-a", "lo*")],
    ids=["name, then length", "fewer stars", "ASCII order"],
)
def test_most_specific_table_wins_in_any_order(tables):
    for first in range(len(tables)):
        for order in permutations(tables[first:]):
            topics = {table: {"retention.ms": str(tables.index(table))} for table in order}
            assert TopicDefaults(tiering=True, topics=topics).resolve("logs-a").retention_ms == first


def test_pattern_is_between_the_topics_own_settings_and_adoption():
    sets = "retention.ms=9d", "topics.a.*.retention.ms=60s", "topics.a.b.retention.bytes=7B"
    defaults = pickle.loads(pickle.dumps(report(*sets).require_settings().topic_defaults))
    for found in defaults.resolve("a.b"), defaults.resolve("a.b", adopted=True), defaults.resolve_watched("a.b"):
        assert (found.retention_ms, found.retention_bytes) == (60_000, 7)
    assert defaults.resolve("a.b", {"retention.ms": "-1"}).retention_ms is None
    assert defaults.resolve_watched("axb").retention_ms is None


@pytest.mark.parametrize("topic", sorted(LOCAL_ONLY_TOPICS))
def test_patterns_skip_internal_topics(topic):
    defaults = report("topics.*.retention.ms=1d", "topics.__*.remote.storage.enable=true").settings.topic_defaults
    assert defaults.in_force(topic) == TopicDefaults(tiering=True).in_force(topic)


def test_local_limit_of_a_pattern_is_capped_for_other_tables():
    sets = "topics.*.local.retention.ms=7d", "topics.a*.retention.ms=1d", "topics.b.retention.ms=1d"
    defaults = report(*sets).require_settings().topic_defaults
    assert (defaults.check("ab"), defaults.resolve("ab").local_retention_ms) == ({}, 86_400_000)
    assert [problem.path for problem in report(sets[0], "topics.*.retention.ms=1d").problems] == ['topics."*"']


@pytest.mark.parametrize("table", ["a?", "[ab]*", "a/*"])
def test_other_wildcards_are_refused(table):
    (problem,) = report(f"topics.{table}.retention.ms=1d").problems
    assert "not a valid pattern" in problem.reason
