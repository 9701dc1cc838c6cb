import re

import pytest

from kit.paths import REPOSITORY, list_sources
from tierd.config.cleanup_policy import CleanupPolicy, SourcePolicy

FOREVER = {"retention.ms": str(2**63 - 1)}


@pytest.mark.parametrize(
    ("text", "policy"),
    [
        ("delete", CleanupPolicy.DELETE),
        ("compact,compact", CleanupPolicy.COMPACT),
        ("delete, compact", CleanupPolicy.COMPACT_DELETE),
        ("", CleanupPolicy.NONE),
        (None, CleanupPolicy.UNKNOWN),
    ],
)
def test_parse(text, policy):
    assert CleanupPolicy.parse(text) is policy


@pytest.mark.parametrize(
    ("topic", "inherited", "overrides", "policy"),
    [
        ("history", {}, FOREVER, SourcePolicy.COMPACT),
        ("history", {}, {"retention.ms": "-1"}, SourcePolicy.COMPACT),
        ("history", {"retention.bytes": "100"}, FOREVER, SourcePolicy.DELETE),
        ("orders", FOREVER, {}, SourcePolicy.DELETE),
        ("app-sums-repartition", {}, FOREVER, SourcePolicy.DELETE),
    ],
)
def test_general_limits_spare_a_topic_that_its_application_keeps_forever(topic, inherited, overrides, policy):
    assert SourcePolicy.of(topic, {"cleanup.policy": "delete", **inherited}, overrides) is policy


def test_only_config_tests_the_text_of_a_policy():
    comparison = re.compile(r'"compact" (not )?in\b|[=!]= "compact"|"delete" (not )?in\b')
    found = {path.relative_to(REPOSITORY).parts[0] for path in list_sources() if comparison.search(path.read_text())}
    assert found == {"config"}
