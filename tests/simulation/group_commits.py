"""Consumer groups that commit offsets, and guarantee 10. It imports nothing of tierd."""

from collections import defaultdict
from typing import NamedTuple

from simulation import kafka_client
from simulation.kafka.groups import GroupCoordinator
from simulation.kernel import Violation, kernel


class Commit(NamedTuple):
    time_ms: int
    offset: int


class GroupCommits:
    """A group has read the records below each offset that it has ever committed, as far as they existed by then."""

    GROUPS = ("billing", "search", "audit")

    def __init__(self, rng, nodes, cluster=None):
        """With *cluster*, commits in the Kafka model are also written to its `__consumer_offsets`."""
        self._coordinator = cluster and GroupCoordinator(cluster)
        self._rng = rng
        self._nodes = nodes
        self._commits = defaultdict(list)
        """By group, topic name and partition."""

    def commit_in_kafka(self, partition, group=None):
        """Commit in a partition of the Kafka model, and return the offset."""
        group = group or self._rng.choice(self.GROUPS)
        place = partition.topic.name, partition.number
        offset = self._choose_offset(group, place, partition.leader.log_start, partition.leader.last_stable)
        if self._coordinator is None:
            partition.group_offsets[group] = offset
        else:
            self._coordinator.commit(group, partition, offset)
        return offset

    def commit_on(self, node, topic, partition, group=None):
        """Commit on a daemon in own mode, and return the offset. Raises OSError."""
        group = group or self._rng.choice(self.GROUPS)
        start = kafka_client.earliest_offset(node, topic, partition)
        stop = kafka_client.latest_offset(node, topic, partition)
        offset = self._choose_offset(group, (topic, partition), start, stop)
        kafka_client.commit_offset(node, group, topic, partition, offset)
        return offset

    def _choose_offset(self, group, place, start, stop):
        """One group keeps up with the log. The others lag, so that their offsets are inside the archive."""
        commits = self._commits[group, *place]
        start = min(max([start, *(commit.offset for commit in commits[-1:])]), stop)
        offset = stop if group == self.GROUPS[0] else self._rng.randint(start, (start + stop) // 2)
        commits.append(Commit(kernel.now_ms, offset))
        kernel.record(group, f"commits offset {offset} of {place[0]}-{place[1]}", "detail")
        kernel.count("group commit")
        return offset

    def require_read(self, where, group, topic, partition, records, until_ms=None):
        """Check that the group has read *records* of a frozen archive's topic, by *until_ms* if that is set."""
        commits = self._commits[group, topic.name.partition(".")[0], partition]
        if until_ms is not None and not kernel.has_had_wrong_clock:
            commits = [commit for commit in commits if commit.time_ms <= until_ms]
        # The manual's limit: a truncation is not detected for an offset that was first archived after it.
        kept_ms = max(node.kept_offsets_ms for node in self._nodes)
        for record in records:
            entry = topic.find_entry(record)
            written_ms = entry.run_started_ms if entry else 0
            earlier = (commit for commit in commits if kept_ms < commit.time_ms < written_ms)
            if not any(record.offset < commit.offset for commit in set(commits).difference(earlier)):
                raise Violation(f"10: {where}, so it skips {record}. Its commits: {commits[-3:]}")
