"""The target of `tierd restore --kafka`: a log directory that `kafka-storage.sh format` has prepared."""

from collections.abc import Sequence
from pathlib import Path

from tierd.base.disk import Disk, write_atomically
from tierd.base.errors import StartRefused
from tierd.base.files import is_regular_file, match_paths
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import parse_meta_properties
from tierd.tools.restore.access_policy import AccessPlan
from tierd.tools.restore.kraft_bootstrap import BootstrapTopic, FormattedCluster, parse_formatted, with_topics

BOOTSTRAP = "bootstrap.checkpoint"
METADATA = "__cluster_metadata-0"
FORMATTED = frozenset({file_names.META_PROPERTIES, BOOTSTRAP, METADATA})
"""The files that `kafka-storage.sh format` creates."""


def check_formatted(to: Path) -> None:
    """Raise StartRefused unless *to* is formatted and unused. Kafka reads the checkpoint only at its first start."""
    missing = sorted(name for name in FORMATTED - {METADATA} if not is_regular_file(to / name))
    if missing:
        problem = f"{to} has no {' and no '.join(missing)}"
        raise StartRefused(f"{problem}: format it with kafka-storage.sh first, for a combined broker and controller")
    if list(match_paths(to / METADATA, "*.log")):
        raise StartRefused(f"Kafka was already started on {to} and will not read {BOOTSTRAP} again: format a new one")


def read_formatted(to: Path) -> FormattedCluster:
    """Raise CorruptFile or OSError."""
    path = to / BOOTSTRAP
    return parse_formatted(path.read_bytes(), str(path))


def write_bootstrap(
    disk: Disk, to: Path, topics: Sequence[BootstrapTopic], first_producer_id: int, access: AccessPlan | None
) -> None:
    """Add *topics* and *access* to Kafka's `bootstrap.checkpoint` in *to*, which Kafka reads at its first start.

    Raise CorruptFile, StartRefused, DiskFull or OSError.
    """
    meta_path = to / file_names.META_PROPERTIES
    meta = parse_meta_properties(meta_path.read_bytes(), str(meta_path))
    if meta.node_id is None or meta.directory_id is None:
        raise StartRefused(f"{meta_path} lacks node.id or directory.id: format it with Kafka 3.7 or later")
    path = to / BOOTSTRAP
    raw = with_topics(path.read_bytes(), str(path), meta.node_id, meta.directory_id, topics, first_producer_id, access)
    write_atomically(disk, path, raw)
