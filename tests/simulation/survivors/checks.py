"""Compares the acknowledged outcomes of transactions with the records that a consumer finally reads."""

import math
from collections import defaultdict

from simulation import kafka_client, readers
from simulation.kernel import Violation, kernel
from simulation.survivors.application import INPUT, RESULTS, Outcome


class OutcomeCheck:
    """*reports* has the losses that tierd reports. Everything must be uploaded."""

    def __init__(self, scenario, reports):
        self._scenario = scenario
        self._workload = scenario.workload
        self._reports = reports
        self._unverified = scenario.owner.command("status")[1]["unverified"]
        self._reading = readers.read(scenario.bucket, [RESULTS])
        self._visible = {scenario.ledger.entries[value] for value in self._reading.records.values()}

    def run(self):
        if self._reading.open_from:
            raise Violation(f"25: transactions stay open at {self._reading.open_from}")
        for application in self._workload.applications:
            for transaction in application.transactions:
                self._check_outcome(transaction, application)
            if self._workload.has_wal:
                self._check_results(application)

    def _check_outcome(self, transaction, application):
        kernel.count(f"application: transaction is {transaction.outcome.name.lower()}")
        is_visible = not self._visible.isdisjoint(transaction.entries)
        if is_visible and transaction.outcome in (Outcome.OPEN, Outcome.ABORTED):
            self._fail(f"24: consumers get {transaction}")
        if not is_visible and transaction.outcome is not Outcome.COMMITTED:
            return
        for entry in transaction.entries:
            if entry not in self._visible and not self._is_loss_allowed(entry, application):
                self._fail(f"24: consumers lack {entry} of {transaction}")

    def _is_loss_allowed(self, entry, application):
        transaction = entry.transaction
        is_unreadable = self._reading.missing.covers(entry.topic, entry.partition, entry.offset)
        if is_unreadable and self._scenario.ledger.has_hidden_damage(entry.topic, entry.partition, 0, math.inf):
            return True
        if self._workload.waits_for_bucket and transaction.outcome is Outcome.COMMITTED:
            return False
        # An outdated host that had one of its records also had its commit, so both are discarded together.
        is_discarded = any(one.damaged_by == "its quarantine" for one in transaction.entries)
        if transaction.commit_ms > self._scenario.mishaps.last_loss_ms and not is_discarded:
            return False
        if self._is_named("transaction outcome", entry.topic, entry.partition, entry.offset, None):
            return True
        return self._is_in_kept_tail(transaction) or self._is_loss_reported(entry, application)

    def _is_loss_reported(self, entry, application):
        """The loss may be that of its marker, which precedes the application's next record in the partition."""
        later = application.transactions[application.transactions.index(entry.transaction) + 1 :]
        offsets = (one.offset for other in later for one in other.entries if one.partition == entry.partition)
        stop = next((offset for offset in offsets if offset is not None and offset > entry.offset), math.inf)
        losses = (loss for loss in self._reports if loss.is_in(entry.topic, entry.partition))
        if any(loss.start < stop and entry.offset < loss.stop for loss in losses):
            return True
        ends = self._list_unverified("lost directory", entry.topic, entry.partition)
        began_ms = entry.transaction.began_ms
        return any(row["start"] < stop and began_ms <= kernel.to_true_ms(row["noticed_ms"]) for row in ends)

    def _check_results(self, application):
        """A transaction that is incomplete or lost has been checked by then."""
        by_input = defaultdict(list)
        for transaction in application.transactions:
            by_input[transaction.input_offset].append(transaction)
        group = self._find_surviving_name(application)
        for offset in range(kafka_client.committed_offset(self._scenario.owner, application.name, *INPUT)):
            results = [one for one in by_input[offset] if not self._visible.isdisjoint(one.entries)]
            if repeated := [one for one in results[:-1] if not self._is_in_kept_tail(one, group)]:
                self._fail(f"26: {repeated[0]} is repeated by {results[-1]}")
            if not results and not self._is_skip_reported(by_input[offset], offset, application):
                self._fail(f"26: {application.name} has passed input {offset}, which has no result")

    def _find_surviving_name(self, application):
        """Return the group's name, unless even its first commit came after a cut, so that no place may have it."""
        first = next((one for one in application.transactions if not self._visible.isdisjoint(one.entries)), None)
        return None if first is not None and self._is_in_kept_tail(first) else application.name

    def _is_skip_reported(self, attempts, offset, application):
        entries = (entry for one in attempts for entry in one.entries if entry.may_be_committed)
        places = [(entry.topic, entry.partition, entry.offset) for entry in entries]
        if any(
            self._reading.missing.covers(*one) or self._is_named("transaction outcome", *one, None) for one in places
        ):
            return True
        return self._is_named("group ahead", *INPUT, offset, application.name)

    def _is_in_kept_tail(self, transaction, group=None):
        kept = self._visible.intersection(transaction.entries)
        return any(self._is_named("kept tail", entry.topic, entry.partition, entry.offset, group) for entry in kept)

    def _is_named(self, reason, topic, partition, offset, group):
        rows = self._list_unverified(reason, topic, partition)
        return any(row["start"] <= offset < row["stop"] and group in (None, *row["groups"]) for row in rows)

    def _list_unverified(self, *identity):
        return [row for row in self._unverified if (row["reason"], row["topic"], row["partition"]) == identity]

    def _fail(self, text):
        fields = "topic", "partition", "start", "stop", "reason", "groups"
        unverified = [[row.get(name) for name in fields] for row in self._unverified]
        raise Violation(f"{text}. tierd reports {self._reports}, and as unverified {unverified}")
