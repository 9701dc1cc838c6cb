"""Guarantee 28 in watch mode. See `progress`."""

from pathlib import Path

from simulation import readers
from simulation.kernel import Violation, kernel
from simulation.progress import accept_gaps, accept_losses, require_progress

_DELETED_TOPICS_RETENTION = "watch.deleted.topics.retention"


def require_watch_progress(scenario, cluster):
    """Write to each partition. The nodes must archive that too, without `tierd copy`. All brokers must be connected."""
    for partition in cluster.partitions:
        cluster.produce(partition, [b"last"])
        for follower in [*cluster.brokers] * 2:  # the second fetch brings the high watermark
            cluster.fetch(partition, follower)
    for broker in cluster.brokers.values():
        cluster.checkpoint(broker)
    kernel.sleep(scenario.nodes[0].settings["watch.rescan.interval.ms"] / 1000 + 1)
    require_progress(scenario, *scenario.nodes, follow_remedies=_follow_remedies, list_held=list_pins)
    _require_archived_ends(scenario.bucket, cluster)


def list_pins(node):
    """The manual says to wait until there are none before a broker is retired."""
    return sorted(map(str, node.data.parent.glob(f"{node.data.name}.tierd-pins/*/*/*.log")))


def _require_archived_ends(bucket, cluster):
    """Compare the bucket with Kafka, because no node reports a partition that it has overlooked."""
    topics = readers.list_topics(bucket)
    ends = {(topic["topic_id"], row["partition"]): row["stop"] for topic in topics for row in topic["partitions"]}
    for partition in cluster.partitions:
        end = ends.get((partition.topic.id, partition.number))
        if end != partition.leader.end and not _has_last_record(bucket, topics, partition):
            raise Violation(f"28: all nodes are healthy, but the archive of {partition} ends at {end}, unlike its log")


def _has_last_record(bucket, topics, partition):
    """After a truncation, the archive may end later, with a gap or erased offsets. A displaced topic has the latter."""
    names = [topic["name"] for topic in topics if topic["name"].partition(".")[0] == partition.topic.name]
    archived = readers.read(bucket, names, committed=False).records.values()
    return partition.written[-1].record.value in archived


def _follow_remedies(node, status):
    unarchived = [row for row in status["failures"] if row["operation"] == "archive" and row["offsets"]]
    if status["problems"] and not _has_held_gap(node):
        accept_losses(node, status)
        accept_gaps(node, (row for row in unarchived if row["pin_folder"] is None))  # only Kafka's remote tier has them
    for topic in sorted({problem["topic"] for problem in status["problems"] if problem["kind"] == "displaced"}):
        kernel.count("progress: gaps acknowledge")
        node.command("gaps", "acknowledge", topic, "--why", "simulated")
    for topic in sorted({Path(row["pin_folder"]).parent.name for row in unarchived if row["pin_folder"]}):
        kernel.count("progress: gaps vouch")
        node.command("gaps", "vouch", topic, timeout_s=30)
    if _lacks_cluster_id_for_retention(node, status):
        kernel.count(f"progress: {_DELETED_TOPICS_RETENTION}")
        node.stop()
        _start_with(node, _DELETED_TOPICS_RETENTION, "false")


def _has_held_gap(node):
    """The manual forbids accepting a gap that a node can still fill."""
    return any(row["held_by"] for row in node.command("gaps", "list")[1] if not row["accepted"])


def _lacks_cluster_id_for_retention(node, status):
    """An import has created the archive."""
    is_failing = any(row["operation"] == "retention" and row["topic"] is None for row in status["failures"])
    is_enabled = node.settings.get(_DELETED_TOPICS_RETENTION) == "true"
    return is_failing and is_enabled and readers.status(node.bucket)["kafka_cluster"] is None


def _start_with(node, setting, value):
    node.settings = {**node.settings, setting: value}
    node.start()
    if not node.wait_until_ready():
        raise Violation(f"28: {node.name} does not start with {setting}={value}: {node.daemon.err}")
