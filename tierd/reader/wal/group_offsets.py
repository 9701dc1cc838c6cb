"""Reads own mode's group offsets at the end of the write-ahead log: the newest group file plus later changes.

A *group file* is a periodic snapshot of all offsets. An object's *section* has either all offsets too, or the changes
between two revisions (`broker/groups/offset_backup.py`). The sections are read from the newest back to a full one or
to the group file, and the newest value of each offset wins. If the revisions do not connect, or the newest object is
lost, some offsets may be out of date. They are still returned, but marked as incomplete, which the caller reports.

Blocking. Functions raise RemoteUnavailable and NewerFormat.
"""

from collections.abc import Generator, Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.reader.wal.tail import WalTail
from tierd.remote.errors import NotFound
from tierd.remote.format.claims import OwnerClaim, is_mirror_run, list_runs_ignoring_wal
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.group_offsets import GroupFile, GroupOffset, GroupOffsets, encode_groups, read_group_files
from tierd.remote.format.wal.objects import Preamble, read_preamble
from tierd.remote.format.wal.sections import GROUPS, GroupSection, parse_group_section
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.stores.factory import Bucket

_WITHOUT_WAL = 2**63 - 1


class GroupVersion(NamedTuple):
    """Orders group files and sections."""

    epoch: int
    revision: int

    @classmethod
    def of_file(cls, epoch: int, revision: int | None) -> GroupVersion:
        return cls(epoch, _WITHOUT_WAL if revision is None else revision)


NO_VERSION = GroupVersion(-1, 0)


class _LoggedSection(NamedTuple):
    position: WalPosition
    previous: WalPosition | None
    """The last confirmed object before it."""
    section: GroupSection


@dataclass(frozen=True, slots=True)
class WalGroups:
    epoch: int
    """That of the run that had these offsets."""
    file: GroupFile
    is_complete: bool
    """False if some changes may have been in a missing or corrupt object."""
    has_offline_partitions: bool = False
    """Whether a part of `__consumer_offsets` was offline at the last cut, so that its offsets are of an earlier one."""

    def encode(self) -> bytes:
        file = self.file
        return encode_groups(file.taken_ms, file.groups, file.log_ends, file.log_starts, revision=file.revision)


def find_newest_section(
    bucket: Bucket, tail: WalTail, claims: Sequence[OwnerClaim], stored: GroupVersion
) -> tuple[int, GroupSection] | None:
    """Return the epoch and the beginning of the last readable section, if it is later than the *stored* group file."""
    for position in _list_candidates(tail, claims, stored):
        preamble = _try_read_preamble(bucket, tail, position)
        section = None if preamble is None else _parse(preamble, max_groups=1)
        if section is None:
            continue
        is_later = GroupVersion(position.epoch, section.revision) > stored
        has_offsets_topic = bool(section.file.log_ends) or section.since is not None  # all of it may be offline
        return (position.epoch, section) if is_later and has_offsets_topic else None
    return None


def read_wal_groups(bucket: Bucket, tail: WalTail, claims: Sequence[OwnerClaim]) -> WalGroups | None:
    """Return the offsets at the last readable cut, or None if the newest group file already has them."""
    if tail.last == WAL_START or tail.last.epoch < _find_first_epoch(claims):
        return None
    stored, base = _read_newest_file(bucket)
    lacks_end = stored.epoch <= tail.last.epoch and tail.lacks_last_sections
    if (found := find_newest_section(bucket, tail, claims, stored)) is None:
        may_lack_commits = lacks_end and not is_mirror_run(claims, tail.last.epoch)
        return WalGroups(max(stored.epoch, 0), base, is_complete=False) if may_lack_commits else None
    epoch, newest = found
    unreleased = WAL_START if tail.record is None else tail.record.first
    first_needed = max(unreleased, WalPosition(max(stored.epoch, _find_first_epoch(claims)), 0))
    with closing(_read_sections(bucket, tail, _list_candidates(tail, claims, stored))) as sections:
        groups, is_complete = _merge(sections, stored, base, first_needed)
    file = replace(newest.file, groups=groups)
    if stored.epoch == epoch:
        file = replace(file, log_ends={**base.log_ends, **file.log_ends}, log_starts=base.log_starts)
    return WalGroups(epoch, file, is_complete and not lacks_end, _lacks_partitions(newest.file, base))


def _lacks_partitions(section: GroupFile, base: GroupFile) -> bool:
    """A section has the ends of the online partitions, and a group file those of all."""
    online = {part.partition for part in section.log_ends}
    known = [part.partition for part in (*section.log_ends, *base.log_ends)]
    return len(online) <= max(known, default=0)


def _list_candidates(tail: WalTail, claims: Sequence[OwnerClaim], stored: GroupVersion) -> list[WalPosition]:
    """Return the objects that may have later offsets, newest first."""
    first_epoch = max(stored.epoch, _find_first_epoch(claims))
    return sorted((position for position in tail.objects if position.epoch >= first_epoch), reverse=True)


def _find_first_epoch(claims: Sequence[OwnerClaim]) -> int:
    """A mirror's objects have no such offsets. A run of release 0.2.0 may lack the output of those before it."""
    mirrors = (claim.epoch + 1 for claim in claims if claim.mirror)
    unaware = (claim.epoch for claim in list_runs_ignoring_wal(claims))
    return max([0, *mirrors, *unaware])


def _merge(
    sections: Iterable[_LoggedSection], stored: GroupVersion, base: GroupFile, first_needed: WalPosition
) -> tuple[tuple[GroupOffsets, ...], bool]:
    """Return the offsets, and whether the *sections*, newest first, connect to a full one or to the file *base*.

    A run's first section is full, unless a partition of `__consumer_offsets` was unavailable. It then builds on the
    last object of the previous run. The file has the offsets of the objects before *first_needed*.
    """
    offsets = _NewestOffsets()
    needed = NO_VERSION  # The version on which the last applied section builds.
    needed_objects: set[WalPosition] = set()
    has_hole = False
    for position, previous, section in sections:
        needed_objects.discard(position)
        version = GroupVersion(position.epoch, section.revision)
        if version <= stored:
            break
        if version < needed:
            has_hole = True
        offsets.add_section(section)
        if section.since is None:
            return offsets.to_groups(), not has_hole and not needed_objects
        is_first_of_run = previous is None or previous.epoch < position.epoch
        needed = NO_VERSION if is_first_of_run else GroupVersion(position.epoch, section.since)
        if is_first_of_run and previous is not None and previous >= first_needed:
            needed_objects.add(previous)
    offsets.add_file(base)
    return offsets.to_groups(), not has_hole and not needed_objects and needed <= stored


class _NewestOffsets:
    """Keeps the first value that it gets for each offset. None stands for a deletion."""

    def __init__(self) -> None:
        self._groups: dict[str, dict[tuple[str, int], GroupOffset | None]] = {}

    def add_section(self, section: GroupSection) -> None:
        self.add_file(section.file)
        for group, topic, partition in section.deleted:
            self._groups.setdefault(group, {}).setdefault((topic, partition), None)

    def add_file(self, file: GroupFile) -> None:
        for group in file.groups:
            known = self._groups.setdefault(group.group, {})
            for offset in group.offsets:
                known.setdefault((offset.topic, offset.partition), offset)

    def to_groups(self) -> tuple[GroupOffsets, ...]:
        groups = (GroupOffsets(name, tuple(filter(None, self._groups[name].values()))) for name in sorted(self._groups))
        return tuple(group for group in groups if group.offsets)


def _read_newest_file(bucket: Bucket) -> tuple[GroupVersion, GroupFile]:
    for epoch, _, file in read_group_files(bucket.store, bucket.keys, logs_corrupt=False):
        return GroupVersion.of_file(epoch, file.revision), file
    return NO_VERSION, GroupFile(0, ())


def _read_sections(bucket: Bucket, tail: WalTail, positions: Sequence[WalPosition]) -> Generator[_LoggedSection]:
    """Yield the readable sections."""
    with bucket.transfers.group() as group:
        for preamble in group.imap(lambda position: _try_read_preamble(bucket, tail, position), positions):
            if preamble is not None and (section := _parse(preamble)) is not None:
                yield _LoggedSection(preamble.header.position, preamble.header.previous, section)


def _try_read_preamble(bucket: Bucket, tail: WalTail, position: WalPosition) -> Preamble | None:
    if tail.preamble is not None and position == tail.state_position:
        return tail.preamble
    try:
        return read_preamble(bucket.store, tail.objects[position], position)
    except NewerFormat:
        raise
    except NotFound, CorruptFile:
        return None


def _parse(preamble: Preamble, max_groups: int | None = None) -> GroupSection | None:
    if (raw := preamble.sections.get(GROUPS)) is None:
        return None
    try:
        return parse_group_section(raw, f"WAL object {preamble.header.position}", max_groups=max_groups)
    except NewerFormat:
        raise
    except CorruptFile:
        return None
