"""The sections of a WAL object that have own mode's group offsets, or that describe a mirror's source."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.format.documents import DocumentCodec, read_lines
from tierd.remote.format.group_offsets import GroupFile, GroupOffsets, encode_groups, parse_groups
from tierd.remote.format.node_reports import WalCoverage
from tierd.remote.format.wal.tables import compress_section, decompress_section

# --- The section of a WAL object that has own mode's group offsets. It is a group file with further header fields.
# The *revision* counts the changes of committed offsets since the run began. Every object has a section, so that a
# reader can tell an object without changes from a missing one.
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


# --- The sections in which a mirror describes its source. Each object repeats all that a recovery needs. No I/O.
SNAPSHOT_INTERVAL_MS = 3000
"""The time between the groups snapshots in the WAL, unless the cluster is large."""

_POINTS, _COMMITS, _SNAPSHOT_PREFIX = "source-points", "source-commits", "source-groups-"
_COVERAGE = DocumentCodec(WalCoverage)


@dataclass(frozen=True, slots=True)
class MirrorSections:
    coverage: WalCoverage
    commits: bytes | None = None
    """A file of the commit history, which continues the stored ones."""
    snapshots: Sequence[bytes] = ()
    """Kafka groups files that are not in the bucket's series, oldest first."""


def encode_mirror_sections(sections: MirrorSections) -> dict[str, bytes]:
    encoded = {_POINTS: compress_section(_COVERAGE.encode(sections.coverage))}
    if sections.commits is not None:
        encoded[_COMMITS] = sections.commits
    return encoded | {f"{_SNAPSHOT_PREFIX}{number}": raw for number, raw in enumerate(sections.snapshots)}


def parse_mirror_sections(encoded: Mapping[str, bytes], where: str) -> MirrorSections | None:
    """Return None if no mirror has written the object. Raise CorruptFile."""
    if _POINTS not in encoded:
        return None
    coverage = _COVERAGE.parse(decompress_section(encoded[_POINTS], where), where)
    snapshots = [raw for name, raw in encoded.items() if name.startswith(_SNAPSHOT_PREFIX)]
    return MirrorSections(coverage, encoded.get(_COMMITS), snapshots)
