"""The sections in which a mirror describes its source. Each object repeats all that a recovery needs. No I/O."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tierd.remote.metadata.json_document import DocumentCodec
from tierd.remote.metadata.wal_coverage import WalCoverage
from tierd.remote.wal.tables import compress_section, decompress_section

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
