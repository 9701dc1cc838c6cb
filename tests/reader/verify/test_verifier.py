"""Verifying a bucket written by tierd, with every kind of damage."""

from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders import aiven_buckets
from kit.harnesses.own_tierer import KEYS, TiererHarness
from kit.harnesses.verify import DEEP, FRESH, VerifyHarness, flip, reasons, replaced, verdicts, with_copy
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.verify.checkpoint import VerifyCheckpoint
from tierd.reader.verify.findings import Verdict
from tierd.remote import crc
from tierd.remote.format.heads import HEAD, Gap, read_head
from tierd.remote.format.segment.manifest import encode_manifest, parse_manifest
from tierd.remote.stores.factory import Bucket


@pytest.mark.parametrize("fresh", [FRESH, DEEP], ids=["stated", "deep"])
def test_intact_bucket_verifies(tmp_path: Path, fresh: VerifyCheckpoint) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        report = verify(fresh)
        assert report.verdict is Verdict.OK
        assert report.complete
        assert verdicts(report) == [(Verdict.OK, 0, rows[-1].next_base)]
        (partition,) = report.checkpoint.reports
        assert (partition.segments, partition.looked_into) == (len(rows), len(rows))
        assert verify.seen[-1].segments_done == len(rows)
        assert report.checkpoint.requests >= 3 * len(rows)
        data = sum(row.size_bytes + row.indexes_bytes for row in rows)
        assert (report.checkpoint.bytes >= data) is fresh.deep

    with_copy(tmp_path, work)


@pytest.mark.parametrize("kind", [".log", ".indexes", ".rsm-manifest"])
@pytest.mark.parametrize("named", [True, False], ids=["named by the head", "head gone"])
def test_missing_object_fails_its_segment(tmp_path: Path, kind: str, named: bool) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        harness.store.delete([rows[2].stem + kind])
        if not named:
            harness.store.delete([KEYS.head(rows[2].topic, rows[2].part.topic_id, 0)])
        report = verify()
        assert report.verdict is Verdict.FAILURE
        assert verdicts(report) == [
            (Verdict.OK, 0, rows[2].base),
            (Verdict.FAILURE, rows[2].base, rows[2].next_base),
            (Verdict.OK, rows[2].next_base, rows[-1].next_base),
        ]
        assert (rows[2].stem + kind in reasons(report)) is named

    with_copy(tmp_path, work)


@pytest.mark.parametrize("kind", [".log", ".indexes", ".rsm-manifest"])
@pytest.mark.parametrize("fresh", [FRESH, DEEP], ids=["stated", "deep"])
def test_truncated_object_fails_its_segment(tmp_path: Path, kind: str, fresh: VerifyCheckpoint) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        replaced(harness.store, rows[1].stem + kind, lambda raw: raw[:-1])
        report = verify(fresh)
        assert (Verdict.FAILURE, rows[1].base, rows[1].next_base) in verdicts(report)

    with_copy(tmp_path, work)


@pytest.mark.parametrize("kind", [".log", ".indexes"])
@pytest.mark.parametrize("fresh", [FRESH, DEEP], ids=["stated", "deep"])
def test_object_modified_in_place_fails_its_crc(tmp_path: Path, kind: str, fresh: VerifyCheckpoint) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        replaced(harness.store, rows[1].stem + kind, flip)
        report = verify(fresh)
        assert {found[0] for found in verdicts(report) if rows[1].base <= found[1] < rows[1].next_base} == {
            Verdict.FAILURE
        }
        assert "CRC-32C" in reasons(report)

    with_copy(tmp_path, work)


def test_deep_check_detects_a_corrupt_batch_without_object_crcs(tmp_path: Path) -> None:
    """Copy tools can drop user metadata and servers may report no CRC, but every batch has its own."""

    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        for row in rows:
            raw = harness.store.get(row.manifest_key)
            harness.store.put(row.manifest_key, raw, crc32c=crc.crc32c(raw))
        harness.store.delete([KEYS.head(rows[0].topic, rows[0].part.topic_id, 0)])
        assert verify().verdict is Verdict.WARNING
        assert "CRC-32C of the uploaded objects is not recorded" in reasons(verify())
        replaced(harness.store, rows[1].log_key, flip)
        found = verdicts(verify())
        assert [item[0] for item in found] == [Verdict.WARNING, Verdict.FAILURE, Verdict.WARNING]

    with_copy(tmp_path, work)


def test_corruption_in_transit_is_not_a_finding(tmp_path: Path) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        once = [rows[1].log_key]
        plain = harness.store.get

        def get(key: str, *args: int, **kwargs: str) -> bytes:
            raw = plain(key, *args, **kwargs)  # type: ignore[arg-type]
            if key in once:
                once.remove(key)
                return flip(raw)
            return raw

        harness.store.get = get  # type: ignore[method-assign,assignment]
        assert verify(threads=1).verdict is Verdict.OK
        assert once == []

    with_copy(tmp_path, work)


def test_manifest_that_contradicts_its_key_or_the_head_is_a_failure(tmp_path: Path) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        other = harness.store.get(rows[2].manifest_key)
        replaced(harness.store, rows[1].manifest_key, lambda _: other)
        manifest = parse_manifest(harness.store.get(rows[3].manifest_key), "m")
        longer = encode_manifest(replace(manifest, next_base=manifest.next_base + 1))
        replaced(harness.store, rows[3].manifest_key, lambda _: longer)
        report = verify()
        assert "describes another segment" in reasons(report)
        assert "the head records" in reasons(report)
        assert [item[1:] for item in verdicts(report) if item[0] is Verdict.FAILURE] == [
            (rows[1].base, rows[1].next_base),
            (rows[3].base, rows[3].next_base),
        ]

    with_copy(tmp_path, work)


def test_accepted_gap_is_a_warning(tmp_path: Path) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        lost = rows[2]
        harness.store.delete([lost.log_key, lost.indexes_key, lost.manifest_key])
        assert verify().verdict is Verdict.FAILURE
        stored = read_head(harness.store, KEYS, lost.topic, lost.part.topic_id, 0)
        assert stored is not None
        gap = Gap(start=lost.base, stop=lost.next_base, reason="the disk burnt")
        HEAD.put(harness.store, KEYS.head(lost.topic, lost.part.topic_id, 0), replace(stored.head, gaps=(gap,)))
        report = verify()
        assert report.verdict is Verdict.WARNING
        assert "the disk burnt" in reasons(report)

    with_copy(tmp_path, work)


@pytest.mark.parametrize("fresh", [FRESH, DEEP], ids=["default", "deep"])
def test_accepted_gap_is_a_warning_although_the_corrupt_objects_remain(tmp_path, fresh):
    def work(harness, verify, rows):
        lost = rows[2]
        replaced(harness.store, lost.log_key, flip)
        head = read_head(harness.store, KEYS, lost.topic, lost.part.topic_id, 0).head
        gap = Gap(start=lost.base, stop=lost.next_base, reason="bit rot")
        entries = tuple(entry for entry in head.entries if entry.segment_id != lost.segment_id)
        HEAD.put(
            harness.store, KEYS.head(lost.topic, lost.part.topic_id, 0), replace(head, gaps=(gap,), entries=entries)
        )
        report = verify(fresh)
        assert [found for found in verdicts(report) if found[0] is not Verdict.OK] == [
            (Verdict.WARNING, lost.base, lost.next_base)
        ]
        assert reasons(report) == "accepted as lost: bit rot"
        assert report.checkpoint.reports[0].segments == len(rows) - 1

    with_copy(tmp_path, work)


@pytest.mark.parametrize("percent", [100.0, 99.0])
def test_segments_without_their_key_are_not_counted_as_checked(percent):
    store, rows = aiven_buckets.recorded_bucket("enc")
    report = VerifyHarness(Bucket(store, aiven_buckets.KEYS, "memory:"))(replace(DEEP, percent=percent))
    (partition,) = report.checkpoint.reports
    assert (partition.segments, partition.looked_into) == (len(rows.segments), 0)
    assert {verdict for verdict, _, _ in verdicts(report)} == {Verdict.WARNING}


@pytest.mark.parametrize("which", ["head", "topic", "claim", "archive"])
def test_corrupt_metadata_object_is_a_failure(tmp_path: Path, which: str) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        keys = {
            "head": KEYS.head(rows[0].topic, rows[0].part.topic_id, 0),
            "topic": KEYS.topic_file(rows[0].topic, rows[0].part.topic_id),
            "claim": KEYS.owner(harness.tierer.context.claim.epoch),
            "archive": KEYS.archive,
        }
        harness.store.put(keys[which], b"{", crc32c=crc.crc32c(b"{"))
        report = verify()
        assert report.verdict is Verdict.FAILURE
        assert keys[which] in reasons(report) + "".join(report.problems)

    with_copy(tmp_path, work)


def test_deleted_topic_is_not_verified(tmp_path: Path) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        raw = (
            f'{{"version":1,"topic":"{rows[0].topic}","topic_id":"{rows[0].part.topic_id}","partitions":1,'
            '"config":{},"created_ms":1,"deleted_ms":2,"epoch":0}'
        ).encode()
        harness.store.put(KEYS.topic_file(rows[0].topic, rows[0].part.topic_id), raw, crc32c=crc.crc32c(raw))
        harness.store.delete([rows[1].log_key])
        report = verify()
        assert report.verdict is Verdict.OK
        assert report.checkpoint.reports == ()

    with_copy(tmp_path, work)


@pytest.mark.parametrize("suffix", ["/0.json", ".rsm-manifest"], ids=["after the listing", "after the head"])
def test_concurrent_retention_is_not_a_failure(tmp_path: Path, suffix: str) -> None:
    """The head's log start offset advances first, and then the objects are deleted."""

    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        head = KEYS.head(rows[0].topic, rows[0].part.topic_id, 0)
        plain = harness.store.list

        def late(operation: str, key: str) -> None:
            if key.endswith(suffix):
                harness.store.before = lambda operation, key: None
                stored = read_head(harness.store, KEYS, rows[0].topic, rows[0].part.topic_id, 0)
                assert stored is not None
                HEAD.put(harness.store, head, replace(stored.head, log_start=rows[1].next_base))
                harness.store.delete(
                    [row.stem + kind for row in rows[:2] for kind in (".rsm-manifest", ".log", ".indexes")]
                )

        harness.store.before = late
        report = verify(threads=1)
        assert plain == harness.store.list
        assert verdicts(report) == [(Verdict.OK, rows[1].next_base, rows[-1].next_base)]

    with_copy(tmp_path, work)


def test_objects_of_an_upload_in_progress_are_ignored(tmp_path: Path) -> None:
    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        stem = rows[-1].stem[:-42] + f"{rows[-1].next_base:020d}" + rows[-1].stem[-22 - 1 :]
        harness.store.put(stem[:-1] + "A.log", b"x", crc32c=crc.crc32c(b"x"))
        assert verify().verdict is Verdict.OK

    with_copy(tmp_path, work)
