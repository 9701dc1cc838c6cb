"""Turns a mirror's sections of the write-ahead log into a node report, a commit file and groups snapshots.

Blocking. The functions raise the bucket's errors and CorruptFile, and find nothing in the WAL of own mode.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import takewhile

from tierd.base.ids import PartitionId
from tierd.reader.listing.commit_history import list_commit_files
from tierd.reader.wal.tail import WalTail
from tierd.remote.format.claims import OwnerClaim, is_mirror_run
from tierd.remote.format.commit_history import CommitCoverage
from tierd.remote.format.group_offsets import parse_kafka_groups, read_kafka_group_offsets
from tierd.remote.format.kafka_snapshots import list_snapshots, read_snapshots
from tierd.remote.format.node_reports import (
    NODE,
    NodeReport,
    WalCoverage,
    drop_future_wal_points,
    find_wal_points,
    group_archived_ends,
    group_recovery_points,
    group_wal_points,
    read_nodes,
    ungroup_archived_ends,
)
from tierd.remote.format.wal.sections import MirrorSections, parse_mirror_sections
from tierd.remote.object_keys import CommitFileKey, KafkaSeries
from tierd.remote.stores.factory import Bucket

_MAX_LATER_SNAPSHOTS = 20
"""A snapshot in the WAL is obsolete once the bucket's series has this many later ones."""


def build_node_reports(
    bucket: Bucket, coverage: WalCoverage | None, is_converted: Callable[[PartitionId], bool]
) -> dict[str, bytes]:
    """Return the reports, by key, for a view of *bucket* in which the WAL has become segments.

    The node reports in *bucket* must not be newer than the WAL object that has *coverage*.
    """
    documents = {}
    for stored in read_nodes(bucket.store, bucket.keys, on_unreadable=lambda *_: None):
        report = add_coverage(stored, coverage)
        if report.wal is not None:
            report = apply_wal_points(report, is_converted)
            documents[bucket.keys.node(report.node)] = NODE.encode(report)
    return documents


def find_sections(tail: WalTail) -> MirrorSections | None:
    return None if tail.preamble is None else parse_mirror_sections(tail.preamble.sections, tail.preamble.key)


def may_lack_snapshots(bucket: Bucket, tail: WalTail, claims: Sequence[OwnerClaim]) -> bool:
    """Return whether a mirror's newest object is lost, and may have had later group offsets than the bucket has."""
    if not tail.lacks_last_sections or tail.is_continued or not is_mirror_run(claims, tail.last.epoch):
        return False
    if tail.has_unknown_end or tail.cut_ms is None:
        return True
    stored = read_kafka_group_offsets(bucket.store, bucket.keys)
    return stored is None or stored.taken_ms < tail.cut_ms


def find_coverage(sections: MirrorSections | None, stored_ms: int | None) -> WalCoverage | None:
    """Return the recovery points of an object that was stored at *stored_ms*, without those of a fast clock."""
    return None if sections is None else drop_future_wal_points(sections.coverage, stored_ms)


def add_coverage(report: NodeReport, coverage: WalCoverage | None) -> NodeReport:
    """Return *report* with the points of *coverage* in its field `wal`."""
    if coverage is None or coverage.node != report.node:
        return report
    coverages = [coverage] if report.wal is None else [report.wal, coverage]
    newest = max(coverages, key=lambda one: one.written_ms)
    return replace(report, wal=replace(newest, topics=group_wal_points(find_wal_points(coverages))))


def apply_wal_points(report: NodeReport, is_converted: Callable[[PartitionId], bool] = lambda _: True) -> NodeReport:
    """Return the report as it would be if segments had the WAL's records.

    The archived ends rise with the points, so that a recovery notices if it lacks those records.
    """
    if report.wal is None:
        return report
    points = {
        PartitionId(point.topic_id, number): (point.topic, point.time_ms)
        for point in report.recovery_points or ()
        for number in point.partitions
    }
    ends = ungroup_archived_ends(report.archived_ends or ())
    for part, (time_ms, end, topic) in find_wal_points([report.wal]).items():
        is_later = part not in points or points[part][1] < time_ms
        if is_later and is_converted(part):
            points[part] = topic, time_ms
            if end > ends.get(part, (topic, 0))[1]:
                ends[part] = topic, end
    histories = [report.commit_history, report.wal.commit_history]
    if report.wal.written_ms <= report.written_ms:
        histories.reverse()
    resolved = {part for part, (_, time_ms) in points.items() if time_ms > report.written_ms}
    return replace(
        report,
        waits=tuple(wait for wait in report.waits or () if wait.part not in resolved),
        written_ms=max(report.written_ms, report.wal.written_ms),
        recovery_points=group_recovery_points(points),
        archived_ends=group_archived_ends(ends),
        commit_history=_merge_histories([history for history in histories if history is not None]),
    )


def _merge_histories(oldest_first: Sequence[CommitCoverage]) -> CommitCoverage | None:
    """Earlier points stay, because the later ones are useless if their WAL object is lost.

    A tierer that has just started writes objects before it knows the history. Their other fields do not count.
    """
    if not oldest_first:
        return None
    points = {point for history in oldest_first for point in history.points}
    informed = [history for history in oldest_first if history.partition_count is not None]
    return replace((informed or oldest_first)[-1], points=tuple(sorted(points)))


def build_source_files(bucket: Bucket, sections: MirrorSections) -> dict[str, bytes]:
    """Return the commit file and the snapshots that the bucket lacks, by key, in the order in which to write them."""
    return _build_commit_file(bucket, sections) | _build_snapshots(bucket, sections.snapshots)


def _build_commit_file(bucket: Bucket, sections: MirrorSections) -> dict[str, bytes]:
    """Return the logged commits as a commit history file, by key, unless a stored file is as recent.

    It shares the sequence of the node's last file, so it never takes the place of the next one.
    """
    if sections.commits is None:
        return {}
    node, time_ms = sections.coverage.node, sections.coverage.written_ms
    names = [file.name for file in list_commit_files(bucket, bucket.keys.commits_folder(node))]
    if names and names[-1].time_ms >= time_ms:
        return {}
    name = CommitFileKey(node, names[-1].sequence if names else 0, time_ms, False)
    return {bucket.keys.commit_file(name): sections.commits}


def _build_snapshots(bucket: Bucket, snapshots: Sequence[bytes]) -> dict[str, bytes]:
    """Readers expect the last files to be in time order, so the stored ones among these are repeated.

    The newest comes first, because an interrupted upload must not make an older one current.
    """
    if not snapshots:
        return {}
    logged = dict(_date_snapshot(raw, "a groups snapshot in the WAL") for raw in snapshots)
    listed = list_snapshots(bucket.store, bucket.keys, KafkaSeries.GROUPS)
    recent = read_snapshots(bucket.store, listed[-_MAX_LATER_SNAPSHOTS:], _date_snapshot)
    later = list(takewhile(lambda dated: dated[0] >= min(logged), recent))
    stored = dict(later)
    if len(later) == _MAX_LATER_SNAPSHOTS:
        logged = {time_ms: raw for time_ms, raw in logged.items() if time_ms > min(stored)}
    if logged.keys() <= stored.keys():
        return {}
    files = list(enumerate(sorted((logged | stored).items()), listed[-1].sequence + 1 if listed else 0))
    return {bucket.keys.kafka_snapshot(KafkaSeries.GROUPS, sequence): raw for sequence, (_, raw) in reversed(files)}


def _date_snapshot(raw: bytes, where: str) -> tuple[int, bytes]:
    return parse_kafka_groups(raw, where).offsets.taken_ms, raw
