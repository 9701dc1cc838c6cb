"""Keeps the selection of topics that the earlier runs of a replay have made. Blocking.

Each run has its own cut, and a later one may follow the deletion of a topic that an earlier run has begun. So a run
stores a *selection record* for each target, and later runs keep that topic for as long as its target exists.

If a newer topic has the name at a later cut, that one is selected instead. It is refused while the target has the older
one's records.

Checkpoints without a selection record show that the earlier runs have replayed the deleted topics too.
"""

from collections.abc import Collection

from tierd.tools.replay.progress import has_checkpoints, parse_selected
from tierd.tools.replay.target_cluster import TargetCluster
from tierd.tools.replay.target_policy import TargetTopic
from tierd.tools.replay.target_records import read_progress


def is_begun_without_selection(cluster: TargetCluster, progress_topic: str, targets: Collection[str]) -> bool:
    """Return whether earlier runs have created all *targets* and sent records, without `--live-only`.

    Raises TargetError.
    """
    described = cluster.describe_topics([progress_topic, *targets])
    existing = {name: topic for name, topic in described.items() if isinstance(topic, TargetTopic)}
    if not existing.keys() >= {progress_topic, *targets}:
        return False
    records = read_progress(cluster, existing[progress_topic], targets)
    if any(parse_selected(rows, name, existing[name].topic_id) for name, rows in records.items()):
        return False
    return any(has_checkpoints(rows, name, existing[name].topic_id) for name, rows in records.items())


def read_selected_ids(cluster: TargetCluster, progress_topic: str, targets: Collection[str]) -> set[str]:
    """Return the ids of the archived topics that earlier runs have selected for *targets*. Raises TargetError."""
    described = cluster.describe_topics([progress_topic, *targets])
    existing = {name: topic for name, topic in described.items() if isinstance(topic, TargetTopic)}
    if progress_topic not in existing:
        return set()
    records = read_progress(cluster, existing[progress_topic], existing.keys() & set(targets))
    found = (parse_selected(rows, name, existing[name].topic_id) for name, rows in records.items())
    return {topic_id for topic_id in found if topic_id is not None}
