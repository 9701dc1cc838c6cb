"""Tracks which WAL objects have group offsets that no group file has yet. Event loop only."""

from collections.abc import Sequence

from tierd.archive.wal.group_offsets import NO_VERSION, GroupVersion, WalGroups
from tierd.remote.metadata.group_offset_files import parse_groups
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.wal.cut import Cut, WalSection
from tierd.remote.wal.group_section import GROUPS, GroupSection, parse_group_section
from tierd.tiering.startup.bucket_reconciler import Reconciliation


class WalGroupTracker:
    """A tracker of the WAL objects with group offsets that no group file has yet.

    It observes the cuts as a `SectionProvider` that adds no section.
    """

    def __init__(self) -> None:
        self.recovered: WalGroups | None = None
        """The offsets that the broker restores from the WAL. They take the place of the newest group file."""
        self._stored = NO_VERSION
        self._needed: dict[GroupVersion, WalPosition] = {}
        """The first object of each version after the stored one, in order."""
        self._section: GroupSection | None = None

    def load(self, found: Reconciliation, epoch: int) -> None:
        """Objects from before the tierer's start are needed until its first group file or full section."""
        self.recovered = found.wal_groups
        self._stored = found.group_file_version
        self._needed = {GroupVersion(epoch, 0): WAL_START} if found.has_groups_in_wal else {}

    def is_needed(self, last: WalPosition) -> bool:
        """Return whether a recovery of the offsets needs any object up to *last*."""
        return bool(self._needed) and next(iter(self._needed.values())) <= last

    def on_file_stored(self, raw: bytes, epoch: int, *, writes_wal: bool = True) -> None:
        self.recovered = None
        revision = (
            parse_groups(raw, "the new backup of the group offsets", max_groups=0).revision if writes_wal else None
        )
        self._stored = GroupVersion.of_file(epoch, revision)
        self._needed = {version: first for version, first in self._needed.items() if version > self._stored}

    async def build_sections(self, cut: Cut, state: object) -> Sequence[WalSection]:
        raw = next((section.data for section in cut.sections if section.name == GROUPS), None)
        self._section = None if raw is None else parse_group_section(raw, "the new WAL object", max_groups=0)
        return ()

    def on_confirmed(self, position: WalPosition | None) -> None:
        section = self._section
        if position is None or section is None:
            return
        if section.since is None:
            self._needed = {}
        version = GroupVersion(position.epoch, section.revision)
        if version > self._stored and section.file.log_ends:  # without `__consumer_offsets`, no file is written
            self._needed.setdefault(version, position)
