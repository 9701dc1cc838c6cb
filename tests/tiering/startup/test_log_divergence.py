"""Detecting a local log that diverges from the bucket, by leader epochs and by runs that never held a claim."""

from pathlib import Path

import pytest

from kit.builders.remote_log import bare_segment
from kit.fakes.local_tier import view_of
from kit.golden import golden
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_settings import TopicSettings
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.remote.format.claims import TopicStart
from tierd.remote.format.views import EpochStart
from tierd.tiering.startup.log_divergence import (
    add_unclaimed,
    find_diverged,
    first_divergent_offset,
    forget_unclaimed,
    unclaimed_first_appends,
)
from tierd.tiering.startup.run_record import Run, remember_unclaimed, save_run

PART = PartitionId(Uuid(b"t" * 16), 0)


def segment(base: int, stop: int, *epochs: tuple[int, int]) -> RemoteSegment:
    return bare_segment(base, stop, Uuid(base.to_bytes(16, "big")), *epochs)


BUCKET = (segment(0, 100, (1, 0)), segment(100, 200, (1, 100), (3, 150)))


@pytest.mark.parametrize(
    ("local", "stop", "where"),
    [
        (((1, 0), (3, 150)), 200, None),
        (((1, 0), (3, 150), (7, 200)), 200, None),
        (((1, 0),), 150, None),
        (((1, 0),), 151, 150),
        (((1, 0), (2, 120)), 200, 120),
        (((1, 0), (2, 50)), 200, 50),
        (((1, 0), (2, 50)), 50, None),
        (((0, 0), (3, 150)), 200, 0),
        (((3, 150),), 200, None),  # epochs before the checkpoint are unknown
        ((), 200, None),
    ],
)
def test_finds_the_first_offset_with_different_epochs(
    local: tuple[tuple[int, int], ...], stop: int, where: int | None
) -> None:
    assert first_divergent_offset([EpochStart(*entry) for entry in local], BUCKET, stop) == where


def test_segment_without_epochs_matches_any_log() -> None:
    assert first_divergent_offset([EpochStart(9, 0)], [segment(0, 100)], 100) is None


def test_earliest_unclaimed_append_is_kept_until_a_claim_is_held(tmp_path: Path) -> None:
    catalog = Catalog.open(tmp_path / "catalog.sqlite")
    other = PartitionId(PART.topic_id, 1)
    add_unclaimed(catalog, {PART: 50, other: 7})
    add_unclaimed(catalog, {PART: 80})
    assert unclaimed_first_appends(catalog) == {PART: 50, other: 7}
    forget_unclaimed(catalog)
    assert unclaimed_first_appends(catalog) == {}
    catalog.close()


def test_unclaimed_run_covers_an_empty_partition_from_offset_zero(tmp_path: Path) -> None:
    """Another run may have claimed the same epoch, so only the first append distinguishes their records."""
    catalog = Catalog.open(tmp_path / "catalog.sqlite")
    empty, full = PART, PartitionId(PART.topic_id, 1)
    for part in (empty, full):
        catalog.ensure_partition(part, "t")
    start = TopicStart(topic="t", topic_id=PART.topic_id, first_append={1: 7})
    save_run(catalog, Run(epoch=6, incarnation=Uuid(b"a" * 16), topics=(start,)))
    remember_unclaimed(catalog, Uuid(b"b" * 16))
    assert unclaimed_first_appends(catalog) == {empty: 0, full: 7}
    catalog.close()


def test_unclaimed_append_below_the_remote_end_diverges(tmp_path: Path) -> None:
    view = view_of(golden("kafka") / "clean" / "codec-none-0", TopicSettings())
    catalog = Catalog.open(tmp_path / "catalog.sqlite")
    assert find_diverged(catalog, [view]) == {}
    catalog.ensure_partition(view.id, view.name.topic)
    catalog.set_copied_to(view.id, view.log_end)
    add_unclaimed(catalog, {view.id: view.log_end})
    assert find_diverged(catalog, [view]) == {}, "it wrote nothing"
    add_unclaimed(catalog, {view.id: view.log_end - 5})
    assert find_diverged(catalog, [view]) == {view.id: view.log_end - 5}
    catalog.close()
