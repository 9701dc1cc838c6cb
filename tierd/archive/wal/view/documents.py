"""The group offsets and recovery points of the write-ahead log, as ordinary documents. Blocking."""

from dataclasses import dataclass, field, replace

from tierd.archive.listing.reported_coverage import list_credible_points, read_coverage_report
from tierd.archive.versions.wal_end import describe_purged_wal_end
from tierd.archive.wal.group_offsets import read_wal_groups
from tierd.archive.wal.mirror_section_reader import (
    build_node_reports,
    build_source_files,
    find_coverage,
    find_sections,
    may_lack_snapshots,
)
from tierd.archive.wal.plan import WalPlan, read_plan
from tierd.archive.wal.view.scope import TopicFilter
from tierd.archive.wal.view.snapshot import is_mirrored
from tierd.base.errors import CorruptFile
from tierd.remote.metadata.coverage_report import COVERAGE, group_recovery_points
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.metadata.stored_time import is_future_time
from tierd.remote.object_keys import SEQUENCE_DIGITS, Series
from tierd.remote.store_factory import Bucket
from tierd.remote.wrappers.overlay import LocalObject, OverlayStore

_LAST_SEQUENCE = 10**SEQUENCE_DIGITS - 1


@dataclass(slots=True)
class WalDocuments:
    logged: dict[str, bytes] = field(default_factory=dict)
    """The files that the WAL contains, by key. Readers check their times against the time of the cut."""
    reports: dict[str, bytes] = field(default_factory=dict)
    """The stored reports with the WAL's points added, by key. Their points are checked, and can be after the cut."""
    failures: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    """A mirror's lost offsets are no failure, because its recovery points fall back with them."""


def build_documents(bucket: Bucket, plan: WalPlan, wants: TopicFilter, *, has_groups: bool = True) -> WalDocuments:
    """Build the metadata objects that the write-ahead log adds to the bucket.

    *bucket* must have no report that is newer than the cut. Raise its errors or NewerFormat.
    """
    found = WalDocuments()
    unselected = {part.topic_id for part, state in plan.tail.state.items() if not wants(state.topic, part.topic_id)}
    try:
        sections = find_sections(plan.tail)
        if has_groups and sections is not None:
            found.logged |= build_source_files(bucket, sections)
        if has_groups and may_lack_snapshots(bucket, plan.tail, plan.claims):
            found.warnings.append(
                f"the newest WAL object ({plan.tail.last}) is missing or corrupt, and may have had later group offsets;"
                " groups may resume too early"
            )
        coverage = find_coverage(sections, plan.tail.stored_ms)
        found.reports |= build_node_reports(bucket, coverage, lambda part: part.topic_id not in unselected)
    except NewerFormat:
        raise
    except CorruptFile as error:
        if has_groups:  # otherwise, the older recovery points only understate how recent the records are
            what = "the group offsets and recovery points in the write-ahead log"
            found.failures.append(f"{what} are unreadable: {error}")
    if has_groups and (groups := read_wal_groups(bucket, plan.tail, plan.claims)) is not None:
        found.logged[bucket.keys.numbered(Series.GROUPS, groups.epoch, _LAST_SEQUENCE)] = groups.encode()
        if not groups.is_complete:
            found.failures.append("offset commits were in a missing or corrupt WAL object; groups may resume too early")
    if plan.cut_ms is not None and not is_mirrored(plan) and not is_future_time(plan.cut_ms, plan.tail.stored_ms):
        found.reports[bucket.keys.coverage] = _encode_coverage(bucket, plan, plan.cut_ms)
    return found


def find_logged_ms(plan: WalPlan) -> int:
    """Return the time at which the `logged` files count as stored. A fast clock has dated the cut later."""
    return min(plan.cut_ms or 0, plan.tail.stored_ms or 0)


def overlay_logged_files(bucket: Bucket) -> tuple[Bucket, list[str]]:
    """Return a view of *bucket* with the `logged` files, and what they may lack. Raise its errors or NewerFormat."""
    plan = read_plan(bucket, wants=lambda topic, part: False)
    documents = build_documents(bucket, plan, lambda topic, topic_id: False)
    objects = [LocalObject.of_bytes(key, raw, find_logged_ms(plan)) for key, raw in documents.logged.items()]
    notes = filter(None, [*documents.failures, *documents.warnings, describe_purged_wal_end(bucket)])
    return replace(bucket, store=OverlayStore(bucket.store, objects)), list(notes)


def _encode_coverage(bucket: Bucket, plan: WalPlan, cut_ms: int) -> bytes:
    """The cut is a recovery point of each partition that reaches it. Readers use a partition's latest point."""
    stored = read_coverage_report(bucket)
    complete = (item for item in plan.partitions.values() if not (item.unlogged or item.reused))
    points = group_recovery_points({item.part: (item.topic, cut_ms) for item in complete})
    return COVERAGE.encode(replace(stored.content, recovery_points=(*list_credible_points(stored), *points)))
