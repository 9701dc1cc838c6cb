"""Noncurrent versions are deletable if tierd replaced or deleted them, and never if they may be the only copy."""

import pytest

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.features.versioning import ObjectVersion
from tierd.remote.format.purge_record import DAMAGE_MARGIN_MS, PurgeRecord
from tierd.remote.object_keys import KafkaSeries, Keys, ObjectKind, SegmentName, Series
from tierd.tiering.sweep import old_versions
from tierd.tiering.sweep.old_versions import OldVersions, classify_versions
from tierd.tiering.sweep.orphans import KnownPartition

KEYS = Keys("p/")
TOPIC, SEGMENT = Uuid(b"t" * 16), Uuid(b"s" * 16)
PART = PartitionId(TOPIC, 0)
STEM = SegmentName("t", TOPIC, 0, 100, SEGMENT)
NOW_MS = 1_000_000
RECORD = PurgeRecord(url="", searched_to_ms=NOW_MS - 1_000 + DAMAGE_MARGIN_MS)
OLD_MS = NOW_MS - 5_000


def version(key: str, number: int, ms: int = OLD_MS, *, marker: bool = False, current: bool = False) -> ObjectVersion:
    size = 0 if marker else 10
    return ObjectVersion(key=key, version_id=f"v{number}", size=size, modified_ms=ms, marker=marker, current=current)


def replaced(key: str) -> list[ObjectVersion]:
    return [version(key, 3, current=True), version(key, 2), version(key, 1)]


def deleted(key: str) -> list[ObjectVersion]:
    return [version(key, 2, marker=True, current=True), version(key, 1)]


def classify_all(versions, known=None, *, is_erased=False) -> list[OldVersions]:
    return classify_versions(KEYS, versions, {PART: known or KnownPartition()}, RECORD, lambda head: is_erased)


def classify(versions: list[ObjectVersion], known: KnownPartition | None = None) -> OldVersions:
    (found,) = classify_all(versions, known)
    return found


def segment(kind: ObjectKind) -> str:
    return KEYS.segment(STEM, kind)


def test_replaced_version_is_deletable_after_the_age_guard() -> None:
    head = KEYS.head("t", TOPIC, 0)
    found = classify(replaced(head))
    assert (found.deletable, found.versions, found.markers, found.bytes) == (True, ("v2", "v1"), (), 20)
    young = [version(head, 3, NOW_MS, current=True), version(head, 2, NOW_MS - 500), version(head, 1)]
    assert classify_all(young) == [], "v1 was current half a second ago"
    middle = [version(head, 3, NOW_MS, current=True), version(head, 2, OLD_MS), version(head, 1, OLD_MS)]
    assert classify(middle).versions == ("v1",)
    assert classify_all([version(head, 1, current=True)]) == []


@pytest.mark.parametrize(
    ("key", "goes"),
    [
        (segment(ObjectKind.MANIFEST), True),
        (segment(ObjectKind.LOG), False),
        (segment(ObjectKind.INDEXES), False),
        ("p/foreign", False),
        ("p/tierd/probe-00", True),
        (KEYS.archive, True),
    ],
)
def test_replaced_version_depends_on_the_object_kind(key: str, goes: bool) -> None:
    assert classify(replaced(key)).deletable is goes


@pytest.mark.parametrize(
    ("known", "goes"),
    [
        (KnownPartition(rows=frozenset({SEGMENT}), ranges=[(100, 200)]), False),
        (KnownPartition(log_start=150), True),
        (KnownPartition(ranges=[(50, 150)]), True),
        (KnownPartition(local=(0, 500)), True),
        (KnownPartition(), False),
        (KnownPartition(live=False, deleted=True), True),
    ],
)
def test_deleted_segment_is_deletable_only_if_redundant(known: KnownPartition, goes: bool) -> None:
    for kind in ObjectKind:
        found = classify(deleted(segment(kind)), known)
        assert found.deletable is goes
        assert (found.versions, found.markers) == (("v1",), ("v2",))


def test_metadata_deleted_by_another_client_is_kept() -> None:
    for key in (KEYS.archive, KEYS.topic_file("t", TOPIC), KEYS.head("t", TOPIC, 0)):
        assert not classify(deleted(key)).deletable
    gone = KnownPartition(live=False, deleted=True)
    assert classify(deleted(KEYS.head("t", TOPIC, 0)), gone).deletable
    assert classify(deleted(KEYS.page("t", TOPIC, 0, 0, 99, TOPIC))).deletable


def test_last_head_of_a_deleted_topic_keeps_its_erasure() -> None:
    head = KEYS.head("t", TOPIC, 0)
    kept, purged = classify_all(
        [*deleted(head), version(head, 0)], KnownPartition(live=False, deleted=True), is_erased=True
    )
    assert (kept.deletable, kept.versions, kept.markers) == (False, ("v1",), ("v2",))
    assert (purged.deletable, purged.versions, purged.markers) == (True, ("v0",), ())


def test_marker_stays_while_unlisted_versions_may_remain(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(old_versions, "_MAX_KEY_VERSIONS", 2)
    assert not classify(deleted(KEYS.numbered(Series.GROUPS, 1, 2))).deletable


def test_pruned_backups_are_deletable() -> None:
    for series in Series:
        assert classify(deleted(KEYS.numbered(series, 1, 2))).deletable
    assert classify(deleted(KEYS.kafka_snapshot(KafkaSeries.GROUPS, 2))).deletable


def test_repeated_delete_does_not_restart_the_age_guard() -> None:
    page = KEYS.page("t", TOPIC, 0, 0, 99, TOPIC)
    repeated = version(page, 4, NOW_MS, marker=True, current=True)
    earlier = [version(page, 2, marker=True), version(page, 1)]
    found = classify([repeated, *earlier])
    assert (found.versions, found.markers) == (("v1",), ("v4", "v2"))
    found = classify([repeated, version(page, 3, NOW_MS), *earlier])
    assert (found.versions, found.markers) == (("v1",), ()), "v4 hides a recent version"
    assert classify_all([repeated, version(page, 2, NOW_MS, marker=True), version(page, 1)]) == []
