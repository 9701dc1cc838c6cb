"""Include and exclude patterns that match no topic."""

import pytest

from tierd.config.source_cluster import describe_unmatched

TOPICS = ("pii-users", "pii-cards", "orders", "app.log", "__consumer_offsets")
AS_REGEX = "matches no topic; as a regular expression it would match"


@pytest.mark.parametrize(
    ("include", "exclude", "expected"),
    [
        ("*", "pii-.*", f"exclude: 'pii-.*' {AS_REGEX} pii-cards, pii-users, which are archived"),
        ("*", "*-cards,pii-.+", f"exclude: 'pii-.+' {AS_REGEX} pii-users, which is archived"),
        ("orders,pii-.*", "*-cards", f"include: 'pii-.*' {AS_REGEX} pii-users, which is not archived"),
    ],
)
def test_note_names_the_topics_that_a_regular_expression_would_change(include, exclude, expected):
    (note,) = describe_unmatched("watch", include.split(","), exclude.split(","), TOPICS)
    assert note.startswith(f"watch.topics.{expected}; ")


@pytest.mark.parametrize("pattern", ["pii-user", "*-tmp", "__.*", "a{99999999999999999999}"])
def test_other_unmatched_exclusions_get_a_short_note(pattern):
    notes = describe_unmatched("mirror", ["*"], [pattern], TOPICS)
    assert notes == [f"mirror.topics.exclude: {pattern!r} matches no topic"]


def test_matching_patterns_and_an_empty_cluster_get_no_note():
    assert describe_unmatched("mirror", ["app.*", "orders"], ["pii-*"], TOPICS) == []
    assert describe_unmatched("mirror", ["*"], [], ()) == []
