"""The overlap rule: which of a partition's segments in the bucket are read, and when the others may be deleted. No I/O.

A segment is uploaded under a new random id, and is *committed* once its manifest exists. So one upload never replaces
another, and several committed segments can have the same offsets. After a retry or a repair, they have the same
records. After a takeover by another host or an unclean election in Kafka, they can have different ones. An upload can
also commit late, after its writer was replaced, so the newest object is not necessarily the right one.

Two things must never happen:

- Readers must not get a mix of two histories, or disagree about the record at an offset. So every reader and writer
  calls `select_segments`, which uses neither the order of the listing nor the times of the objects. The segments that
  it selects are *authoritative*, and those that lose are *superseded*.
- Losing must not destroy the last copy of a record. So selecting deletes nothing, and deletion has its own test.

Terms
-----
tierd writes the log itself in *own mode*, where it is the producers' broker, and in *mirror mode*, where it fetches
from Kafka. Each start of the daemon is then a *run*. A run writes a *claim* to the bucket, with an epoch above all
earlier ones and the offset of its *first append* to each partition. The records that it appends have that epoch as
their leader epoch. In *watch mode*, tierd uploads the files of Kafka's brokers. It writes no claims, and the epochs are
Kafka's. A partition's *owner* is the daemon that may write it: the run with the newest claim, or in watch mode the
daemon of the partition's leader.

The *head* is a partition's metadata object. It has the epoch of its writer and lists the segments that this writer
considers authoritative; any other is *unlisted*. It is written after the manifests, so it may lack the newest segments.
It also has the log start offset, the offset below which `tierd erase` has erased the records, and the *accepted gaps*:
offsets that are recorded as lost, so that readers skip them. A segment is *faulty* if one of its objects is missing or
corrupt, and otherwise *intact*. remote/PROTOCOLS.md numbers the rules in the same way.

A segment's *last known epoch* is that of the latest run that appended its last record, uploaded it or listed it. Its
uploader is *unknown* (`owner_epoch is None`) if other software wrote it, or if it was loaded from a head's entry.

Selection
---------
Rules 1 to 3 exclude a segment, even if no other one has its offsets:

1. A run after the segment's last known epoch began to append below the segment's end. That run did not have those
   records, and reuses their offsets.
2. The segment is unlisted, although the head's writer came after the segment's and so would have listed it. An unlisted
   segment inside an accepted gap is ignored altogether: it is neither read nor deleted.
3. The segment's offsets are erased.

Rule 4 ranks the remaining segments: by higher last known epoch (except in watch mode), then intact before faulty, then
listed before unlisted, then longer first among those of other software, then by id. So an intact re-upload outranks a
faulty listed segment. Each is selected as a whole, in that order, unless it overlaps one that is selected already. A
faulty one can be selected: its offsets are then reported as lost instead of being read from another history.

A *rewritten* segment has the offsets of several others, or fewer records, and its id has a higher *generation*. Rule 6
comes before the ranking, and makes sure that readers get either all of the old segments or the new one. The head
decides: an unlisted rewrite loses to an intact listed segment, and a listed one excludes the earlier generations. If
the head lists neither, the highest generation wins. A faulty rewrite gives way to its intact sources only if it has
removed no record, because they may otherwise have erased ones. A copy of a live bucket can lack a new merged segment.

Two steps then add unlisted segments where nothing is selected. An owner in own or mirror mode adds an intact one that
only rule 2 has excluded, if it ends within the head's offsets and has none that is erased or in an accepted gap
(`_may_fill_hole`). Rule 5 adds an expired segment whose objects have been put back, if the head's record of the expiry
shows that it has the right records.

A new owner lists only the end of a partition before it writes the head, and marks the head's other pages. Its head then
decides nothing about their offsets: an intact segment that the previous owner had uploaded in place of a faulty one
still replaces it (`_is_unseen_repair`).

A partition without a head or claim, as Aiven's tiered storage plugin writes it, has no owner. Rules 1 to 5 then have
nothing to go by, and Kafka's own rule applies instead (see `epochs_from_manifests`).

Deletion
--------
The owner schedules the superseded segments for deletion 24 hours after it loads the partition: at startup, or in watch
mode when it becomes the leader. Readers delete nothing. A segment that is due still stays while it has an unexpired
record that no intact authoritative one has (`find_unique_offsets`). lost_segments.py applies that test, and lists the
exceptions.

Example
-------
    offset    0         100       150       200
    host A    [   S1    )[        S2        )     S2 is still being uploaded when host B takes over
    host B               [   S3   )               B finds only S1, and claims a higher epoch with a first append at 100

S2 commits last. It ends above offset 100, so rule 1 excludes it, and readers get S1 and S3. That includes offsets 150
to 199, which B will assign to other records. S2 has the only copy of its records, so it stays in the bucket until
the log start offset reaches 200, and `tierd verify` warns about it.

partition_loader.py collects the inputs from the bucket, and stores the result in the catalog, tierd's local cache.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, covers, uncovered
from tierd.reader.catalog.schema import CatalogSegment
from tierd.remote.format.claims import OwnerClaim
from tierd.remote.format.head_pages import Page
from tierd.remote.format.heads import ALL_OFFSETS, Expiry, Head, with_fitted_expiry
from tierd.remote.format.rewrites import is_rewritten, is_thinned, read_generation
from tierd.remote.format.views import EpochStart


@dataclass(frozen=True, slots=True)
class RunStart:
    """A claimed epoch and the offset of its first append to a partition."""

    epoch: int
    first_append: int


def list_run_starts(claims: Iterable[OwnerClaim], part: PartitionId) -> tuple[RunStart, ...]:
    """Return the start of each run whose claim lists the partition's topic."""
    starts = []
    for claim in claims:
        first_append = claim.first_append(part)
        if first_append is not None:
            starts.append(RunStart(claim.epoch, first_append))
    return tuple(starts)


def limit_to_own_run(head: Head, runs: Sequence[RunStart]) -> Head:
    """Return *head* without the offsets that a later run has reused, as rule 1 does for segments.

    A replaced owner can write a head until the new one has. Its log start offset must not delete the new records.
    """
    later_first_appends = (run.first_append for run in runs if run.epoch > head.epoch)
    reused_from = min(later_first_appends, default=ALL_OFFSETS)
    limit = max(reused_from, head.erased_to)  # An erasure holds for every run.
    if head.end_offset <= limit:
        return head
    log_start = min(head.log_start, limit)
    copied_to = None if head.copied_to is None else min(head.copied_to, limit)
    return with_fitted_expiry(replace(head, log_start=log_start, copied_to=copied_to))


@dataclass(frozen=True, slots=True, kw_only=True)
class OverlapCriteria:
    """What the claims, the head and the listing contribute to the decision for one partition."""

    has_owner: bool = True
    """Whether there is a head or a claim. Otherwise the leader epochs decide, as in Kafka."""
    runs: Sequence[RunStart] = ()
    head_epoch: int | None = None
    """The epoch of the head's writer, or None without a head."""
    kafka_epochs: Sequence[EpochStart] = ()
    """The leader epoch history in a head of watch mode."""
    in_head: frozenset[Uuid] = field(default_factory=frozenset)
    """The segments that the head lists."""
    faulty: frozenset[Uuid] = field(default_factory=frozenset)
    """Segments with a missing or corrupt object."""
    in_earlier_head: frozenset[Uuid] = field(default_factory=frozenset)
    """Segments that an earlier load found in the head, if this load has no head. Rule 1 does not exclude them."""
    interrupted: frozenset[Uuid] = field(default_factory=frozenset)
    """The catalog's own interrupted uploads, if it takes the place of the head. The real head may list them."""
    is_watch_mode: bool = False
    """Whether the head is one of watch mode. Several brokers then write, and each gives up its copy of some offsets
    once the head lists them. So a segment with a higher epoch does not outrank a listed one."""
    erased_to: int = 0
    erased_keys_to: int = 0
    """Below this offset, two uploads of the same offsets may differ in the records of erased keys."""
    accepted: Sequence[Span] = ()
    """The accepted gaps."""
    log_start: int | None = None
    copied_to: int | None = None
    """The end offset of the uploaded segments, according to the head."""
    has_all_claims: bool = False
    """Whether `runs` is known to have every claim of own or mirror mode, so that rule 1 alone excludes other histories.
    Only then may an unlisted segment fill a hole."""
    expiry: Expiry | None = None
    """The offsets that retention has deleted, with the leader epochs that their records had."""
    unlisted_pages: Sequence[Page] = ()
    """The pages whose offsets the head's writer has not listed."""

    @classmethod
    def of(cls, head: Head | None, runs: Sequence[RunStart], faulty: Iterable[Uuid] = ()) -> OverlapCriteria:
        if head is None:
            return cls(has_owner=bool(runs), runs=runs, faulty=frozenset(faulty))
        is_watch_mode = head.node is not None
        return cls(
            runs=runs,
            head_epoch=head.epoch,
            kafka_epochs=head.lineage if is_watch_mode else (),
            in_head=frozenset(entry.segment_id for entry in head.entries),
            faulty=frozenset(faulty),
            is_watch_mode=is_watch_mode,
            erased_to=head.erased_end,
            erased_keys_to=0 if head.rewrites is None else head.rewrites.erased_keys_to,
            accepted=[(gap.start, gap.stop) for gap in head.gaps],
            log_start=head.log_start,
            copied_to=head.copied_to,
            expiry=head.expiry,
            unlisted_pages=[page for page in head.pages if page.listed_epoch is not None],
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentSelection:
    """The segments of a partition. Those in an accepted gap are in neither list: they are not read, and not deleted."""

    authoritative: tuple[CatalogSegment, ...]
    """Ascending. They can overlap, with identical records, only in a partition without an owner."""
    superseded: tuple[CatalogSegment, ...]
    """Ascending. `find_unique_offsets` tells whether one can be deleted without a loss."""
    unreadable: frozenset[Uuid]
    """The authoritative segments that are faulty. They keep their offsets, which are reported as lost."""
    log_start: int | None
    copied_to: int | None
    """The offset range is [log_start, copied_to). Each is None if neither the head nor a segment defines it."""

    @property
    def readable(self) -> list[CatalogSegment]:
        return [segment for segment in self.authoritative if segment.remote.segment_id not in self.unreadable]


def select_segments(
    segments: Iterable[CatalogSegment], criteria: OverlapCriteria, epochs: Sequence[EpochStart] = ()
) -> SegmentSelection:
    """Select among a partition's committed segments, including those that only its head still lists.

    *epochs* is the leader epoch checkpoint of `find_history_segment`. Without it, the manifests' epochs are used.
    """
    candidates = [segment for segment in segments if not is_in_accepted_gap(segment, criteria)]
    if criteria.has_owner:
        selected = _select_by_rules(candidates, criteria)
    else:
        selected = _select_by_history(candidates, criteria, epochs)
    selected_ids = {segment.remote.segment_id for segment in selected}
    superseded = [segment for segment in candidates if segment.remote.segment_id not in selected_ids]

    log_start = criteria.log_start
    if log_start is None and selected:
        log_start = selected[0].remote.base
    copied_to = criteria.copied_to
    if selected:  # The head may lack the newest segments.
        selected_end = max(segment.remote.next_base for segment in selected)
        copied_to = selected_end if copied_to is None else max(copied_to, selected_end)

    return SegmentSelection(
        authoritative=tuple(selected),
        superseded=tuple(sorted(superseded, key=_base)),
        unreadable=criteria.faulty & selected_ids,
        log_start=log_start,
        copied_to=copied_to,
    )


# A partition with an owner


def _select_by_rules(segments: Sequence[CatalogSegment], criteria: OverlapCriteria) -> list[CatalogSegment]:
    """Return the authoritative segments, ascending and without overlap."""
    candidates = []
    expired = []  # Only rule 5 can select these.
    for segment in segments:
        if _is_unlisted_and_expired(segment, criteria):
            expired.append(segment)
        else:
            candidates.append(segment)
    candidates.sort(key=lambda segment: rank_segment(segment, criteria))

    selected: list[CatalogSegment] = []
    for segment in _resolve_rewrites([item for item in candidates if not _is_excluded(item, criteria)], criteria):
        _insert_unless_overlapping(selected, segment)

    if criteria.unlisted_pages and criteria.faulty:
        selected = _with_unseen_repairs(selected, candidates, criteria)

    if criteria.faulty:
        unlisted = [segment for segment in _list_intact(candidates, criteria) if not _is_listed(segment, criteria)]
        selected = [item for segment in selected for item in _find_sources(segment, unlisted, criteria) or [segment]]

    if criteria.has_all_claims:
        for segment in candidates:
            if _may_fill_hole(segment, criteria):
                _insert_unless_overlapping(selected, segment)

    if criteria.expiry is None:
        return selected
    put_back = select_put_back(_list_intact(expired, criteria), selected, criteria.expiry, criteria.erased_to)
    return sorted([*selected, *put_back], key=_base)


def _resolve_rewrites(segments: list[CatalogSegment], criteria: OverlapCriteria) -> list[CatalogSegment]:
    """Rule 6: return *segments* without the unlisted ones that are replaced, or whose replacement is not committed."""
    if not any(is_rewritten(segment.remote.segment_id) for segment in segments):
        return segments
    losers: set[Uuid] = set()
    for cluster in _iter_overlapping(segments):
        rewritten = [segment for segment in cluster if is_rewritten(segment.remote.segment_id)]
        for segment in sorted(rewritten, key=lambda item: (not _is_listed(item, criteria), -_generation(item))):
            if segment.remote.segment_id not in losers:
                remaining = (other for other in cluster if other.remote.segment_id not in losers)
                rivals = [other for other in remaining if other is not segment and overlap(segment, other)]
                losers.update(other.remote.segment_id for other in _list_losers(segment, rivals, criteria))
    return [segment for segment in segments if segment.remote.segment_id not in losers]


def _list_losers(
    rewritten: CatalogSegment, rivals: Sequence[CatalogSegment], criteria: OverlapCriteria
) -> Sequence[CatalogSegment]:
    replaced = [rival for rival in rivals if not _is_listed(rival, criteria) and _may_be_source(rival, rewritten)]
    if _is_listed(rewritten, criteria):
        return replaced
    if any(_is_listed(rival, criteria) for rival in _list_intact(rivals, criteria)):
        return [rewritten]
    is_undisputed = len(replaced) == len(rivals) and rewritten.remote.segment_id not in criteria.faulty
    return replaced if is_undisputed else ()


def _find_sources(
    merged: CatalogSegment, ranked: Iterable[CatalogSegment], criteria: OverlapCriteria
) -> list[CatalogSegment]:
    """Rule 6: if *merged* is faulty and has all records of its sources, return those among *ranked*, ascending."""
    segment_id, (base, stop) = merged.remote.segment_id, _span(merged)
    has_all_records = is_rewritten(segment_id) and not is_thinned(segment_id) and base >= criteria.erased_keys_to
    sources: list[CatalogSegment] = []
    if has_all_records and segment_id in criteria.faulty:
        for segment in ranked:
            is_inside = base <= segment.remote.base and segment.remote.next_base <= stop
            is_excluded = extends_into_later_run(segment, criteria) or is_erased(segment, criteria)
            if is_inside and not is_excluded and _may_be_source(segment, merged):
                _insert_unless_overlapping(sources, segment)
    return sources


def _may_be_source(segment: CatalogSegment, rewritten: CatalogSegment) -> bool:
    common = _split_common_offsets(segment, rewritten)
    is_older = _generation(segment) < _generation(rewritten)
    return is_older and all(_may_have_same_epoch(segment, rewritten, start) for start, _ in common)


def _iter_overlapping(segments: Iterable[CatalogSegment]) -> Iterator[list[CatalogSegment]]:
    """Yield the sets of several segments that overlaps connect."""
    cluster: list[CatalogSegment] = []
    end = 0
    for segment in sorted(segments, key=_base):
        if segment.remote.base >= end:
            if len(cluster) > 1:
                yield cluster
            cluster = []
        cluster.append(segment)
        end = max(end, segment.remote.next_base)
    if len(cluster) > 1:
        yield cluster


def _is_listed(segment: CatalogSegment, criteria: OverlapCriteria) -> bool:
    return segment.remote.segment_id in criteria.in_head


def _generation(segment: CatalogSegment) -> int:
    return read_generation(segment.remote.segment_id)


def _is_excluded(segment: CatalogSegment, criteria: OverlapCriteria) -> bool:
    return (
        extends_into_later_run(segment, criteria)
        or is_unlisted_and_older_than_head(segment, criteria)
        or is_erased(segment, criteria)
    )


def extends_into_later_run(segment: CatalogSegment, criteria: OverlapCriteria) -> bool:
    """Rule 1: a later run has reused some of the segment's offsets."""
    return find_later_run(segment, criteria) is not None


def find_later_run(segment: CatalogSegment, criteria: OverlapCriteria) -> RunStart | None:
    """Return the first later run that began to append below the segment's end offset.

    A run is later if its epoch is above the segment's last known epoch, not just above that of its records. Suppose
    that run 5 appends the records, run 6 claims some of their offsets, and run 7 uploads the segment. Run 7 then had
    the records of run 5, so those of run 6 were lost in a power failure or left on another host, and do not count.
    """
    remote = segment.remote
    if not remote.epochs:  # Nothing shows which runs are later.
        return None
    if remote.segment_id in criteria.in_earlier_head:  # The missing head may have raised its last known epoch.
        return None
    known_epoch = _last_known_epoch(segment, criteria)
    for run in criteria.runs:
        if run.epoch > known_epoch and run.first_append < remote.next_base:
            return run
    return None


def _last_known_epoch(segment: CatalogSegment, criteria: OverlapCriteria) -> int:
    """Return the epoch of the last run that is known to have had the segment's records in its log.

    That run has appended the last record, or has uploaded the segment, or has listed it in the head.
    """
    epoch = last_epoch(segment)
    if segment.owner_epoch is not None:
        epoch = max(epoch, segment.owner_epoch)
    if criteria.head_epoch is not None and segment.remote.segment_id in criteria.in_head:
        epoch = max(epoch, criteria.head_epoch)
    return epoch


def is_unlisted_and_older_than_head(segment: CatalogSegment, criteria: OverlapCriteria) -> bool:
    """Rule 2: an earlier owner wrote the segment, and the head omits it.

    It does not apply to an upload of the head's own writer, which the next head will list, or of an unknown uploader.
    """
    if _may_be_listed(segment, criteria):
        return False
    if criteria.head_epoch is None or segment.owner_epoch is None:
        return False
    if segment.owner_epoch < criteria.head_epoch:
        return True
    # In watch mode, the uploader's epoch can mislead: that of `tierd import` comes from a claim, and can exceed
    # Kafka's. The segment's records still show whether a later election has truncated them.
    records_epoch = last_epoch(segment)
    has_older_records = 0 <= records_epoch < criteria.head_epoch
    kafka_epoch = epoch_at(criteria.kafka_epochs, segment.remote.next_base - 1)
    is_truncated = kafka_epoch is not None and kafka_epoch != records_epoch
    return has_older_records and is_truncated


def is_in_accepted_gap(segment: CatalogSegment, criteria: OverlapCriteria) -> bool:
    """Rule 2: all of the segment's offsets are in an accepted gap, and the head omits it."""
    return segment.remote.segment_id not in criteria.in_head and covers(criteria.accepted, *_span(segment))


def _may_fill_hole(segment: CatalogSegment, criteria: OverlapCriteria) -> bool:
    """The exception to rule 2: a head that was built from a damaged catalog omits segments without a reason.

    Return whether only rule 2 excludes the segment, and the head claims to have offsets that it can provide.
    """
    if not is_unlisted_and_older_than_head(segment, criteria):
        return False
    base, stop = _span(segment)
    ends_within_head = (criteria.log_start or 0) < stop <= (criteria.copied_to or 0)
    has_erased_offsets = base < criteria.erased_to
    touches_accepted_gap = uncovered(criteria.accepted, base, stop) != [(base, stop)]
    is_faulty = segment.remote.segment_id in criteria.faulty
    if not ends_within_head or has_erased_offsets or touches_accepted_gap or is_faulty:
        return False
    return not extends_into_later_run(segment, criteria)


def _with_unseen_repairs(
    selected: Sequence[CatalogSegment], candidates: Iterable[CatalogSegment], criteria: OverlapCriteria
) -> list[CatalogSegment]:
    faulty = [segment for segment in selected if segment.remote.segment_id in criteria.faulty]
    repaired = _list_intact(selected, criteria)
    repairs = [
        segment for segment in _list_intact(candidates, criteria) if _is_unseen_repair(segment, faulty, criteria)
    ]
    for segment in (*repairs, *faulty):
        _insert_unless_overlapping(repaired, segment)
    return repaired


def _is_unseen_repair(segment: CatalogSegment, faulty: Sequence[CatalogSegment], criteria: OverlapCriteria) -> bool:
    """Return whether *segment* replaces the *faulty* ones, in a page that the head's writer has not listed yet."""
    base, stop = _span(segment)
    page = next((page for page in criteria.unlisted_pages if page.start <= base and stop <= page.stop), None)
    if page is None or segment.owner_epoch is None or segment.owner_epoch < (page.listed_epoch or 0):
        return False
    replaced = [other for other in faulty if overlap(segment, other)]
    if any(_generation(other) > _generation(segment) for other in replaced):
        return False
    has_same_records = not find_unique_offsets(segment, replaced, 0, follows_elections=False)
    return has_same_records and not extends_into_later_run(segment, criteria) and not is_erased(segment, criteria)


def is_erased(segment: CatalogSegment, criteria: OverlapCriteria) -> bool:
    """Rule 3: all of the segment's offsets are erased.

    In watch mode, one erased offset suffices if the head omits the segment: it may be another broker's late upload.
    """
    remote = segment.remote
    if remote.base >= criteria.erased_to:
        return False
    is_completely_erased = remote.next_base <= criteria.erased_to
    is_late_upload = criteria.is_watch_mode and remote.segment_id not in criteria.in_head
    return is_completely_erased or is_late_upload


def rank_segment(segment: CatalogSegment, criteria: OverlapCriteria) -> tuple[int, bool, bool, int, int, Uuid]:
    """Rule 4: return a sort key that puts the preferred segment first. The first difference decides."""
    remote = segment.remote
    known_epoch = 0 if criteria.is_watch_mode else _last_known_epoch(segment, criteria)
    is_faulty = remote.segment_id in criteria.faulty
    is_unlisted = remote.segment_id not in criteria.in_head
    # The head has no entry for an unlisted segment, so its uploader is unknown only if that was not tierd.
    is_from_other_software = is_unlisted and segment.owner_epoch is None
    offset_count = remote.next_base - remote.base if is_from_other_software else 0
    return (
        -known_epoch,  # the segment that a later run had, except in watch mode
        is_faulty,  # then an intact one
        is_unlisted,  # then a listed one
        -_generation(segment),  # then the later rewrite
        -offset_count,  # then the longer one that tierd did not upload, as before the partition had an owner
        remote.segment_id,  # then the smaller id, so that all readers choose the same one
    )


def select_put_back(
    segments: Iterable[CatalogSegment], winners: Sequence[CatalogSegment], expiry: Expiry, erased_to: int
) -> list[CatalogSegment]:
    """Rule 5: return the unlisted *segments* that have expired records which the ascending *winners* lack.

    The objects of an expired segment can be put back, for example from old versions. So can those of a superseded one,
    and the head lists neither any more. *expiry* tells them apart by their leader epochs and ids.
    """
    usable = [segment for segment in segments if segment.remote.base >= erased_to and expiry.recognizes(segment.remote)]
    without_head = OverlapCriteria()
    usable.sort(key=lambda segment: rank_segment(segment, without_head))
    selected = list(winners)
    put_back = []
    for segment in usable:
        if _insert_unless_overlapping(selected, segment):
            put_back.append(segment)
    return put_back


def _is_unlisted_and_expired(segment: CatalogSegment, criteria: OverlapCriteria) -> bool:
    is_expired = criteria.expiry is not None and segment.remote.next_base <= criteria.expiry.stop
    return is_expired and not _may_be_listed(segment, criteria)


def _may_be_listed(segment: CatalogSegment, criteria: OverlapCriteria) -> bool:
    segment_id = segment.remote.segment_id
    return segment_id in criteria.in_head or segment_id in criteria.interrupted


def _insert_unless_overlapping(selected: list[CatalogSegment], segment: CatalogSegment) -> bool:
    """Add *segment* to the ascending list *selected* if it overlaps none of them, and return whether it was added."""
    index = bisect_left(selected, segment.remote.base, key=_base)
    neighbors = selected[max(0, index - 1) : index + 1]
    if any(overlap(segment, neighbor) for neighbor in neighbors):
        return False
    insort(selected, segment, key=_base)
    return True


# A partition without an owner


def find_history_segment(segments: Iterable[CatalogSegment], criteria: OverlapCriteria) -> CatalogSegment | None:
    """Return the segment whose leader epoch checkpoint `select_segments` needs, or None if it needs none."""
    if criteria.has_owner:
        return None
    intact = _list_intact(segments, criteria)
    has_had_election = len(epochs_from_manifests(intact)) > 1
    return newest_segment(intact) if has_had_election else None


def _select_by_history(
    segments: Sequence[CatalogSegment], criteria: OverlapCriteria, epochs: Sequence[EpochStart]
) -> list[CatalogSegment]:
    """Return the segments of the newest leader epoch history, ascending. They may overlap in part."""
    intact = _list_intact(segments, criteria)
    history = epochs or epochs_from_manifests(intact)
    readable = without_contained(segment for segment in intact if is_within_epochs(segment, history))

    # A faulty segment is selected too if it may have been the only copy of a part of the log, so that it is reported.
    readable_spans = [_span(segment) for segment in readable]
    latest_epoch = history[-1].epoch if history else -1
    lost = []
    for segment in segments:
        if segment.remote.segment_id not in criteria.faulty or covers(readable_spans, *_span(segment)):
            continue
        may_continue_history = last_epoch(segment) >= latest_epoch
        if may_continue_history or is_within_epochs(segment, history):
            lost.append(segment)
    return sorted([*readable, *without_contained(lost)], key=_base)


# Deletion


def find_unique_offsets(
    segment: CatalogSegment, readable: Sequence[CatalogSegment], log_start: int, *, follows_elections: bool
) -> list[Span]:
    """Return the unexpired offsets of a superseded *segment* whose records the ascending *readable* segments lack.

    No data is read. Two records are the same if they have the same offset and leader epoch, because an epoch has one
    leader. An unknown epoch matches any. With *follows_elections* (watch mode), the records from the first different
    epoch on are not returned, because Kafka itself has discarded them.
    """
    base, stop = _span(segment)
    # An unknown uploader may be Aiven's plugin, inside whose segments earlier releases could start the log.
    expires_as_a_whole = segment.owner_epoch is None
    unexpired_from = base if expires_as_a_whole and stop > log_start else max(base, log_start)

    first_index = bisect_right(readable, base, key=lambda other: other.remote.next_base)
    stop_index = bisect_left(readable, stop, key=_base)
    duplicated: list[Span] = []
    for other in readable[first_index:stop_index]:
        for span_start, span_stop in _split_common_offsets(segment, other):
            if _may_have_same_epoch(segment, other, span_start):
                duplicated.append((span_start, span_stop))
            elif follows_elections:
                return uncovered(duplicated, unexpired_from, span_start)
    return uncovered(duplicated, unexpired_from, stop)


def _split_common_offsets(first: CatalogSegment, second: CatalogSegment) -> Iterable[Span]:
    """Split the offsets that both segments have wherever the leader epoch of either changes."""
    start = max(first.remote.base, second.remote.base)
    stop = min(first.remote.next_base, second.remote.next_base)
    epochs = (*first.remote.epochs, *second.remote.epochs)
    epoch_changes = {entry.start for entry in epochs if start < entry.start < stop}
    return pairwise(sorted({start, stop, *epoch_changes}))


def _may_have_same_epoch(first: CatalogSegment, second: CatalogSegment, offset: int) -> bool:
    first_epoch = epoch_at(first.remote.epochs, offset)
    second_epoch = epoch_at(second.remote.epochs, offset)
    return first_epoch is None or second_epoch is None or first_epoch == second_epoch


# Helpers


def _list_intact(segments: Iterable[CatalogSegment], criteria: OverlapCriteria) -> list[CatalogSegment]:
    return [segment for segment in segments if segment.remote.segment_id not in criteria.faulty]


def overlap(first: CatalogSegment, second: CatalogSegment) -> bool:
    return first.remote.base < second.remote.next_base and second.remote.base < first.remote.next_base


def _base(segment: CatalogSegment) -> int:
    return segment.remote.base


def _span(segment: CatalogSegment) -> Span:
    return segment.remote.base, segment.remote.next_base


# --- Leader epoch histories, which select the segments of a partition that has no head or claim. No I/O.
# This is a part of the overlap rule. A *history* lists each leader epoch of a log with its start
# offset, like Kafka's leader epoch checkpoint. As in Kafka (`isRemoteSegmentWithinLeaderEpochs`), the history of the
# newest segment is the right one, and a segment belongs to the log if all its records are within that history:
#
#     history       epoch 0 from offset 0, epoch 2 from offset 80
#     [0, 50)       epoch 0                          belongs to the log
#     [50, 100)     epoch 0                          does not: an election has truncated epoch 0 at offset 80
#     [60, 120)     epoch 0, and 2 from offset 80    belongs to the log
#
# Replicas roll their segments at different offsets, so segments of the same history may overlap with identical records.
def newest_segment(segments: Iterable[CatalogSegment]) -> CatalogSegment | None:
    """Return the segment with the highest leader epoch and then the highest end offset. It defines the history."""
    return max(segments, key=_rank_by_age, default=None)


def _rank_by_age(segment: CatalogSegment) -> tuple[int, int, Uuid]:
    return last_epoch(segment), segment.remote.next_base, segment.remote.segment_id


def last_epoch(segment: CatalogSegment) -> int:
    """Return the last leader epoch in the segment, or -1 if it has none."""
    return segment.remote.epochs[-1].epoch if segment.remote.epochs else -1


def epoch_at(epochs: Sequence[EpochStart], offset: int) -> int | None:
    """Return the leader epoch of *offset*, or None if that is below the first of the ascending *epochs*."""
    index = bisect_right(epochs, offset, key=lambda entry: entry.start)
    return epochs[index - 1].epoch if index else None


def epochs_from_manifests(segments: Iterable[CatalogSegment]) -> tuple[EpochStart, ...]:
    """Return each leader epoch in the segments' manifests, with the lowest offset that any of them has for it."""
    starts: dict[int, int] = {}
    for segment in segments:
        for entry in segment.remote.epochs:
            starts[entry.epoch] = min(entry.start, starts.get(entry.epoch, entry.start))
    return tuple(EpochStart(epoch, start) for epoch, start in sorted(starts.items()))


def is_within_epochs(segment: CatalogSegment, history: Sequence[EpochStart]) -> bool:
    """Return whether all records of the segment belong to the leader epoch *history*, which is ascending."""
    log_epochs = _drop_empty_epochs(history)
    segment_epochs = _drop_empty_epochs(segment.remote.epochs)
    if not log_epochs or not segment_epochs:
        return True  # there is no evidence against it
    oldest_in_log = log_epochs[0]
    if not oldest_in_log.epoch <= segment_epochs[-1].epoch <= log_epochs[-1].epoch:
        return False

    # Retention removes the start of a history. So earlier epochs are ignored, and the oldest may have begun earlier.
    compared = [entry for entry in segment_epochs if entry.epoch >= oldest_in_log.epoch]
    log_entries = {entry.epoch: entry for entry in log_epochs}
    if any(entry.epoch not in log_entries for entry in compared):
        return False
    first_in_log = log_entries[compared[0].epoch]
    starts_before_its_epoch = first_in_log != oldest_in_log and compared[0].start < first_in_log.start
    if starts_before_its_epoch:
        return False

    successors = dict(pairwise(log_epochs))
    for entry, successor in pairwise(compared):
        has_same_election = successor == successors.get(log_entries[entry.epoch])
        if not has_same_election:
            return False

    next_election = successors.get(log_entries[compared[-1].epoch])
    ends_after_its_epoch = next_election is not None and segment.remote.next_base > next_election.start
    return not ends_after_its_epoch


def _drop_empty_epochs(epochs: Sequence[EpochStart]) -> list[EpochStart]:
    """Drop the epochs without records: of two that start at the same offset, keep the later one."""
    with_records = [entry for entry, successor in pairwise(epochs) if successor.start > entry.start]
    return [*with_records, *epochs[-1:]]


def without_contained(segments: Iterable[CatalogSegment]) -> list[CatalogSegment]:
    """Sort the segments of one history by offset, and drop those that are contained in another."""
    kept: list[CatalogSegment] = []
    for segment in sorted(segments, key=_rank_by_start_and_length):
        if not kept or segment.remote.next_base > kept[-1].remote.next_base:
            kept.append(segment)
    return kept


def _rank_by_start_and_length(segment: CatalogSegment) -> tuple[int, int, Uuid]:
    return segment.remote.base, -segment.remote.next_base, segment.remote.segment_id


def missing_ranges(segments: Iterable[CatalogSegment], start: int, stop: int) -> list[Span]:
    """Return the offset ranges in [start, stop) that none of *segments* covers."""
    return uncovered(((segment.remote.base, segment.remote.next_base) for segment in segments), start, stop)
