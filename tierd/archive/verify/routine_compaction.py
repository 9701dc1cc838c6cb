"""Decides whether the offsets that a source compacted before a mirror fetched them deserve a warning. No I/O.

They do only if one may have been a tombstone, because the archive would then keep a key that the source has deleted. A
mirror records that case as an unverified range, but release 0.2.0 did not.
"""

from collections.abc import Sequence
from dataclasses import replace

from tierd.archive.verify.findings import Finding, FindingKind, Verdict
from tierd.archive.verify.listing import BucketListing
from tierd.archive.verify.segment_to_verify import SegmentToVerify

_MAY_LACK_TOMBSTONES = "an earlier release mirrored these offsets, and did not record whether it missed tombstones"


class RoutineCompaction:
    def __init__(self, listing: BucketListing) -> None:
        self._listing = listing
        self._mirror_runs = {claim.epoch: claim for claim in listing.claims if claim.mirror}

    def excuse(self, segment: SegmentToVerify, findings: Sequence[Finding]) -> Sequence[Finding]:
        """Return the *findings* of a segment, with the verdict OK for compaction that is known to be harmless."""
        if not self._mirror_runs or all(finding.kind is not FindingKind.COMPACTED for finding in findings):
            return findings
        # A mirror's batches have the epoch of the run that fetched them. An empty segment may have none.
        epochs = [item.epoch for item in segment.row.remote.epochs] or [claim.epoch for claim in self._listing.claims]
        if any(epoch not in self._mirror_runs for epoch in epochs):
            return findings
        is_recorded = all(self._mirror_runs[epoch].records_unverified for epoch in epochs)
        is_harmless = is_recorded or self._is_fetched_early(segment)
        return [_judge(item, is_harmless=is_harmless) for item in findings]

    def _is_fetched_early(self, segment: SegmentToVerify) -> bool:
        """Return whether the segment was complete within `delete.retention.ms` after the mirror first saw its topic.

        The cleaner keeps a tombstone for that long after it has removed the values that the mirror could have fetched.
        """
        file = self._listing.files.get(segment.name.topic_id)
        described = self._listing.kafka_topics.get(segment.name.topic_id)
        if file is None or described is None:
            return False
        retention_ms = described.find_lowest_delete_retention_ms(file.created_ms) or 0
        return 0 <= segment.row.remote.append_ms - file.created_ms < retention_ms


def _judge(finding: Finding, *, is_harmless: bool) -> Finding:
    if finding.kind is not FindingKind.COMPACTED:
        return finding
    if is_harmless:
        return replace(finding, verdict=Verdict.OK)
    return replace(finding, reason=f"{finding.reason}; {_MAY_LACK_TOMBSTONES}")
