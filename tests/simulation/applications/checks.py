"""Guarantee 14: applications continue with the right results after a consistent recovery.

Each group has the offsets that its last restored transaction committed, so an exactly-once application processes each
recovered payment once. A recovery may name a group as inexact only for a cause that the scenario had. Such a group may
repeat input, but skips none.
"""

from collections import Counter
from functools import partial

from simulation.applications.members import Processor, parse_payment
from simulation.applications.topology import APPLICATION
from simulation.kafka.cluster import OFFSETS_TOPIC, Removal
from simulation.kernel import Violation, kernel
from simulation.reads.cuts import CLOCK_SKEW_MS, is_in_doubt


class RecoveryCheck:
    """*find_cause* returns the cause for a row of `inexact_groups`, or None."""

    def __init__(self, topology, recovery, find_cause):
        self._topology, self._recovery, self._find_cause = topology, recovery, find_cause
        self._cut = recovery.cut
        self._values = {record.value for records in recovery.records.values() for record in records}

    def run(self):
        self._check_outcome()
        inexact = {row["group"]: row for row in self._cut["inexact_groups"]}
        for group, row in inexact.items():
            if (cause := self._find_cause(row)) is None:
                self._fail(f"names {group} as inexact without a cause")
            kernel.count(f"applications: inexact group, {cause}")
        for member in self._topology.members:
            if member.group not in inexact:
                self._check_offsets(member)
            elif isinstance(member, Processor) and inexact[member.group]["age_ms"] is not None:
                self._check_age(member, inexact[member.group]["age_ms"])
        self._check_results(is_exact=APPLICATION not in inexact)

    def _fail(self, problem):
        raise Violation(f"14: {self._recovery.name} {problem}. Its cut: {self._cut}")

    def _check_outcome(self):
        """Kafka removes only what the application has purged, which is no loss."""
        process = self._recovery.process
        has_failed = self._cut and (
            self._cut["inexact_groups"]
            or is_in_doubt(self._cut)
            or any(row["is_avoided"] for row in self._cut["absent"])
        )
        if process.exit_code != (1 if has_failed else 0):
            self._fail(f"exits with {process.exit_code}: {process.err}")
        if self._cut["with_gaps"]:
            self._fail("reports a gap")
        if any(topic == OFFSETS_TOPIC for topic, _ in self._recovery.records):
            self._fail(f"treats {OFFSETS_TOPIC} as a user's topic")

    # --- offsets -----------------------------------------------------------------------------------------------------
    def _check_offsets(self, member):
        """A commit without output leaves no trace in the records, so near the cut it may be on either side.

        A commit outside a transaction is due only by the time that the recovery reports for such offsets.
        """
        commits = member.commits
        due_ms = self._cut["end_ms" if isinstance(member, Processor) else "groups_ms"]
        first = max(at for at, commit in enumerate(commits) if self._is_before_cut(commit, due_ms))
        stop = next((at for at, commit in enumerate(commits) if self._is_after_cut(commit)), len(commits))
        if stop <= first:
            self._fail(f"must have commit {first} of {member.group}, but lacks all or part of commit {stop}")
        allowed = [[commit.offsets.get(partition) for partition in member.inputs] for commit in commits[first:stop]]
        found = [self._find_offset(member.group, partition) for partition in member.inputs]
        if not any(all(map(partial(self._has_position, member.group), member.inputs, offsets)) for offsets in allowed):
            places = ", ".join(map(str, member.inputs))
            self._fail(f"gives {member.group} {found} in {places}, but its commits from {first} have {allowed}")
        kernel.count("applications: exact offsets")

    def _check_age(self, member, age_ms):
        """An inexact group reads nothing again that it had committed *age_ms* before the cut."""
        due_ms = self._cut["end_ms"] - age_ms - CLOCK_SKEW_MS
        *_, last = (commit for commit in member.commits if commit.completed_ms < due_ms)
        for partition, offset in last.offsets.items():
            recovered = self._find_offset(member.group, partition)
            if set(self._read(partition, recovered)) - _list_unread(partition, offset):
                self._fail(f"gives {member.group} {recovered} in {partition}, but it had {offset} at {due_ms}")

    def _is_before_cut(self, commit, due_ms):
        is_early = commit.completed_ms < due_ms - CLOCK_SKEW_MS
        return is_early or any(item.record.value in self._values for item in commit.outputs)

    def _is_after_cut(self, commit):
        is_late = commit.requested_ms > self._cut["time_ms"] + CLOCK_SKEW_MS
        kept = (item for item in commit.outputs if Removal.RETENTION not in item.removed_by)
        return is_late or any(item.record.value not in self._values for item in kept)

    def _has_position(self, group, partition, committed):
        """An offset outside a restored log, or in a replayed one, is judged by the records that follow it."""
        recovered = self._find_offset(group, partition)
        earlier = self._recovery.earlier_offsets.get((group, partition.topic.name, partition.number))
        if committed is None and recovered == earlier:  # a replay deletes nothing in its target
            return True
        if recovered is None:
            return False
        committed = committed or 0  # a group that starts after the cut may get the log's start
        start, end = self._recovery.bounds.get((partition.topic.name, partition.number), (0, -1))
        if start <= committed <= end:
            return committed == recovered
        return _list_unread(partition, committed) & self._values == set(self._read(partition, recovered))

    def _find_offset(self, group, partition):
        return self._recovery.offsets.get((group, partition.topic.name, partition.number))

    def _read(self, partition, start=None):
        records = self._recovery.records.get((partition.topic.name, partition.number), ())
        return [record.value for record in records if record.offset >= (start or 0)]

    # --- results -----------------------------------------------------------------------------------------------------
    def _check_results(self, *, is_exact):
        """Let the application continue to the end of its input."""
        topology = self._topology
        expected = Counter(payment for partition in topology.payments for payment in self._process(partition))
        results = Counter(parse_payment(value) for partition in topology.results for value in self._read(partition))
        for partition in (*topology.payments, *topology.repartition):
            results.update(self._process(partition, self._find_offset(APPLICATION, partition)))
        if skipped := sorted(expected - results):
            self._fail(f"makes the application skip the payments {skipped}")
        if unfounded := sorted(results.keys() - expected):
            self._fail(f"has the results of the payments {unfounded}, but not the payments")
        if is_exact and (repeated := sorted(results - expected)):
            self._fail(f"makes the application repeat the payments {repeated}")
        kernel.count(f"applications: {'exact' if is_exact else 'at-least-once'} results")

    def _process(self, partition, start=None):
        payments = map(parse_payment, self._read(partition, start))
        return [payment for payment in payments if self._topology.route(partition, payment)]


def _list_unread(partition, offset):
    """Return the values from *offset* on in the source."""
    return {item.record.value for item in partition.written if item.record.offset >= offset}
