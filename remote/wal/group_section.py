"""The section of a WAL object that has own mode's group offsets. It is a group file with further header fields.

The *revision* counts the changes of committed offsets since the run began. Every object has a section, so that a reader
can tell an object without changes from a missing one.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffsets, encode_groups, parse_groups
from tierd.remote.metadata.json_lines import read_lines

GROUPS = "groups"

OffsetKey = tuple[str, str, int]
"""A group, a topic and a partition."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupSection:
    file: GroupFile
    """The offsets that have changed. Its `log_ends` are those of `__consumer_offsets`, if that exists."""
    revision: int
    since: int | None
    """The section has the changes after this revision. None if it has all offsets."""
    deleted: Sequence[OffsetKey]


def encode_group_section(
    taken_ms: int,
    groups: Iterable[GroupOffsets],
    log_ends: Mapping[PartitionId, int],
    *,
    revision: int,
    since: int | None,
    deleted: Sequence[OffsetKey] = (),
) -> bytes:
    return encode_groups(taken_ms, groups, log_ends, revision=revision, since=since, deleted=deleted)


def parse_group_section(raw: bytes, where: str, *, max_groups: int | None = None) -> GroupSection:
    """Raise NewerFormat or CorruptFile."""
    file = parse_groups(raw, where, max_groups=max_groups)
    header = next(read_lines(raw, where))
    try:
        return GroupSection(
            file=file,
            revision=int(header["revision"]),
            since=int(header["since"]) if "since" in header else None,
            deleted=[(str(group), str(topic), int(number)) for group, topic, number in header["deleted"]],
        )
    except (KeyError, TypeError, ValueError, OverflowError) as error:
        raise CorruptFile(where, 0, f"its group offsets have an invalid header: {error!r}") from error
