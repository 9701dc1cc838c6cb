"""Reads committed offsets from the `__consumer_offsets` directories of a Kafka broker, for `tierd import`. Blocking.

Active segments are included even if the broker is running, because most commits are there. A commit that is not
replicated yet is still a position that its consumer has reached.
"""

import os
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.ids import NO_ID, TopicPartition
from tierd.broker.groups.log_replay import GroupReplay
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.protocol.offset_records import CommitKey
from tierd.recovery.importing.group_offsets import OffsetsPartition, SourceOffsets
from tierd.recovery.importing.source_logs import Notice
from tierd.remote.format.group_offsets import GroupOffset, LogPosition
from tierd.storage.errors import UnknownFormat
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.records import Record
from tierd.storage.format.segment_scan import SegmentScan
from tierd.storage.recovery.directory_inspection import (
    SegmentExtent,
    list_log_directory,
    measure_segment,
    resolve_files,
)

_ATTEMPTS = 3
_RETRY_PAUSE_S = 0.05


@dataclass(slots=True)
class _Replay(GroupReplay):
    committers: set[str] = field(default_factory=set)
    """The groups with an offset record, which includes those whose offsets were deleted."""
    lacks_tail: bool = False
    """Whether the active segment ends before its indexes do, as after a crash."""

    def _apply_commit(self, header: BatchHeader, record: Record, key: CommitKey) -> None:
        self.committers.add(key.group)
        GroupReplay._apply_commit(self, header, record, key)


def read_source_offsets(log_dirs: Iterable[Path], is_selected: Callable[[str], bool]) -> SourceOffsets:
    """Read the newest copy of each partition in *log_dirs*. Raises OSError if one of them cannot be listed."""
    newest: dict[TopicPartition, OffsetsPartition] = {}
    errors, warnings = list[Notice](), list[Notice]()
    for log_dir in log_dirs:
        for name, directory in list_log_directory(log_dir).partitions.items():
            if name.topic != OFFSETS_TOPIC:
                continue
            try:
                replay, position = _replay_retrying(directory)
            except (CorruptFile, OSError) as error:
                errors.append(Notice(name, f"its group offsets are not imported; import another replica: {error}"))
                continue
            if problem := replay.first_damage:
                warnings.append(Notice(name, f"group offsets may be outdated: {problem}"))
            elif replay.lacks_tail:
                warnings.append(Notice(name, "group offsets may be outdated: the last commits were not flushed"))
            if name not in newest or position > newest[name].position:
                newest[name] = OffsetsPartition(name, position, _collect_groups(replay, is_selected))
    return SourceOffsets(tuple(newest.values()), is_selected, errors, warnings)


def _replay_retrying(directory: Path) -> tuple[_Replay, LogPosition]:
    for _ in range(_ATTEMPTS - 1):
        try:
            return _replay(directory)
        except FileNotFoundError, CorruptFile:
            time.sleep(_RETRY_PAUSE_S)  # the cleaner of a running broker replaces a segment's files one by one
    return _replay(directory)


def _replay(directory: Path) -> tuple[_Replay, LogPosition]:
    files, replay, position = resolve_files(directory), _Replay(str(directory)), LogPosition(-1, 0)
    if files.vanished:
        raise CorruptFile(str(files.segment(files.vanished[0]).path()), 0, "it is missing, but its indexes exist")
    bases = files.bases
    for base in bases:
        path = files.segment(base).path()
        with path.open("rb") as file:
            extent = measure_segment(files.segment(base))
            if not os.path.samestat(os.fstat(file.fileno()), path.stat()):
                raise FileNotFoundError(f"{path} keeps being replaced")
            _require_intact(extent, is_active=base == bases[-1])
            _feed(replay, file.fileno(), extent)
        replay.lacks_tail = extent.indexed_to > extent.next_offset
        if (last := extent.last_batch) is not None:
            position = LogPosition(last.leader_epoch, last.next_offset)
    return replay, position


def _require_intact(extent: SegmentExtent, *, is_active: bool) -> None:
    """Raise CorruptFile if the segment lacks records. Only an active one may end early or in an incomplete write."""
    if extent.damage is not None and (not is_active or isinstance(extent.damage, UnknownFormat)):
        raise extent.damage
    if extent.indexed_to > extent.next_offset and (not is_active or extent.damage is not None):
        raise CorruptFile(str(extent.files.path()), extent.valid_bytes, "it lacks records that its indexes mention")


def _feed(replay: GroupReplay, fd: int, extent: SegmentExtent) -> None:
    where = str(extent.files.path())
    scan = SegmentScan(lambda at, size: os.pread(fd, size, at), extent.valid_bytes, extent.base, where)
    for _, header in scan:
        replay.feed(scan.batch(header))
    scan.require_whole()


def _collect_groups(replay: _Replay, is_selected: Callable[[str], bool]) -> dict[str, list[GroupOffset]]:
    groups: dict[str, list[GroupOffset]] = {group: [] for group in replay.committers}
    for (group, topic, partition), commit in replay.commits.items():
        if is_selected(topic) and commit.offset >= 0:
            topic_id = None if commit.topic_id == NO_ID else commit.topic_id
            values = (commit.offset, commit.leader_epoch, commit.metadata, commit.commit_ms, commit.expire_ms)
            groups[group].append(GroupOffset(topic, topic_id, partition, *values))
    return groups
