"""Which changes of topic settings need confirmation, and which only evict."""

import pytest

from tierd.config.serving import Change
from tierd.config.topic_changes import find_risks, shortens_local_retention
from tierd.config.topic_precedence import TopicDefaults

DEFAULTS = TopicDefaults(tiering=True, defaults={"retention.ms": "900000000"})
COMPACT = "cleanup.policy=compact"


def resolve(text: str):
    return DEFAULTS.resolve("t", dict(pair.split("=") for pair in text.split()))


@pytest.mark.parametrize(
    ("old", "new", "risk"),
    [
        ("", "retention.ms=5", "retention limit"),
        ("retention.ms=-1", "", "retention limit"),
        ("", "retention.ms=-1 retention.bytes=5", "retention limit"),
        (COMPACT, "cleanup.policy=compact,delete", "retention limit"),
        ("cleanup.policy=", "", "retention limit"),
        ("", COMPACT, "compaction deletes every record"),
        (f"{COMPACT} min.compaction.lag.ms=5", COMPACT, "superseded records"),
        (COMPACT, f"{COMPACT} max.compaction.lag.ms=5", "superseded records"),
        (f"{COMPACT} min.cleanable.dirty.ratio=1", COMPACT, "superseded records"),
        (COMPACT, f"{COMPACT} delete.retention.ms=5", "tombstones"),
        ("", "tierd.delete.delay.ms=0", "recovered"),
        ("retention.ms=5", "", None),
        ("retention.bytes=5", "retention.bytes=6", None),
        (COMPACT, f"{COMPACT} retention.ms=5", None),
        (COMPACT, "retention.ms=-1", None),
        ("", "local.retention.ms=5 delete.retention.ms=5 remote.log.copy.disable=true", None),
    ],
)
def test_risks(old: str, new: str, risk: str | None) -> None:
    assert [risk in found for found in find_risks(resolve(old), resolve(new))] == ([True] if risk else [])


@pytest.mark.parametrize(
    ("old", "new", "evicts"),
    [
        ("", "local.retention.ms=5", True),
        ("", "local.retention.bytes=5", True),
        ("remote.storage.enable=false", "", True),
        ("remote.log.copy.disable=true", "", True),
        ("", "local.retention.ms=-2", False),
        ("remote.storage.enable=false", "remote.storage.enable=false local.retention.ms=5", False),
    ],
)
def test_local_retention(old: str, new: str, evicts: bool) -> None:
    assert shortens_local_retention(resolve(old), resolve(new)) is evicts


@pytest.mark.parametrize("path", ["defaults.retention.ms", 'topics."t".retention.ms'])
def test_reload_refers_to_the_topics_command(path: str) -> None:
    assert "tierd topics alter" in str(Change(path, "1", "2", live=False))
