"""What own mode's clients may expect of a recovery. It imports nothing of tierd."""

from collections import defaultdict

from simulation.kernel import Violation, kernel
from simulation.ledger import Ledger
from simulation.reports import Reports


class WalLedger(Ledger):
    def __init__(self):
        super().__init__()
        self.durable_topics = set()
        """Those with `tierd.acks.durability=bucket`."""
        self.cached_topics = set()
        """Those with `tierd.acks.durability=cache`."""
        self.promised = {}
        """The committed entries that must survive the loss of the host, each with the reason."""
        self.removed = {}
        """The entries that must not return, each with the reason."""
        self.logged_deletions = {}
        """More of them, whose deletion perhaps only the WAL has, so that damage can undo it."""
        self.transactions = defaultdict(list)
        """By group, in order. The n-th one commits offset n."""
        self.erasing = None
        """The topic for which `tierd erase` is running."""
        self.gaps = Reports()
        """Those that the operator has accepted. They excuse a promised record only after damage to the bucket."""
        self.lost_commits = set()
        """The groups and offsets in damaged objects, once a daemon has reported that it may lack commits."""

    def promise(self, entries, reason):
        new = [entry for entry in entries if entry not in self.promised]
        self.promised |= dict.fromkeys(new, f"{reason} at {kernel.format_time()}")
        self.monitor.require(new, reason, may_be_in_wal=True)

    def is_removable(self, entry):
        is_deleted = entry.topic in self.deleted_topics or entry.topic == self.erasing
        return is_deleted or entry.removed_by is not None or self.has_expired(entry) or self.may_have_erased_key(entry)

    def waive_atomicity(self):
        """A power failure may split the transactions with a cached topic for which nothing is promised yet."""
        for transaction in (one for transactions in self.transactions.values() for one in transactions):
            is_safe = any(entry in self.promised or entry.topic in self.durable_topics for entry in transaction.entries)
            transaction.is_atomic &= is_safe or not any(one.topic in self.cached_topics for one in transaction.entries)

    def check(self, recover, *, may_fail=False, is_damaged=False):
        """Call *recover*, and check its `Recovery` against what was known before."""
        promised, removed = dict(self.promised), self.removed | ({} if is_damaged else self.logged_deletions)
        recovery = recover()
        if recovery.error is not None:
            if not may_fail:
                raise Violation(f"3: {recovery.name} fails: {recovery.error}")
            return
        if recovery.failures and not is_damaged:
            raise Violation(f"4: the WAL is intact, but {recovery.name} reports {recovery.failures}")
        kernel.count(f"wal: checked {recovery.name.split()[0]}")
        recovery.missing.update(self.gaps)
        self._check_found(recovery, removed)
        for entry, reason in promised.items():
            if self._is_lacking(recovery, entry) and not (is_damaged and _is_reported(recovery, entry)):
                raise Violation(f"19: {recovery.name} lacks {entry}, {reason}. It reports {recovery.missing}")
        for group, transactions in self.transactions.items():
            for number, transaction in enumerate(transactions, 1):
                if transaction.is_atomic:
                    self._check_transaction(recovery, group, number, transaction)

    def _check_found(self, recovery, removed):
        for value, offset in recovery.offsets.items():
            entry = self.entries[value]
            if None not in (offset, entry.offset) and offset != entry.offset:
                raise Violation(f"2: {recovery.name} has {entry} at offset {offset}")
            if not entry.may_be_committed:
                raise Violation(f"2: {recovery.name} has {entry} as committed, but it is not")
            if entry in removed:
                raise Violation(f"22: {recovery.name} has {entry} after {removed[entry]}")

    def _is_lacking(self, recovery, entry):
        is_held_back = (entry.topic, entry.partition) in recovery.held_back
        return entry.value not in recovery.offsets and not is_held_back and not self.is_removable(entry)

    def _check_transaction(self, recovery, group, number, transaction):
        offset = recovery.groups.get(group) or 0
        found = [entry for entry in transaction.entries if entry.value in recovery.offsets]
        if not found and offset != number:
            return
        has = f"20: {recovery.name} has {found[0] if found else f'offset {offset} of {group}'}"
        if not transaction.entries or not transaction.entries[0].may_be_committed:
            raise Violation(f"{has}, which was not committed")
        if found and all(_is_in_kept_tail(recovery, entry) for entry in found):
            return
        for entry in transaction.entries:
            if self._is_lacking(recovery, entry) and not _is_reported(recovery, entry):
                raise Violation(f"{has}, but not {entry} of the same transaction. It reports {recovery.missing}")
        is_commit_lost = any(name == group and lost >= number for name, lost in self.lost_commits)
        if offset < number and not (recovery.missing or recovery.failures or is_commit_lost):
            raise Violation(f"{has}, whose transaction commits offset {number} of {group}, but that has {offset}")


def _is_in_kept_tail(recovery, entry):
    """Whether a returning host reports that it has kept the record or its marker, while it has discarded other logs."""
    tails = (one for one in recovery.unverified if one.kind == "kept tail")
    return any(one.is_in(entry.topic, entry.partition) and one.stop > entry.offset for one in tails)


def _is_reported(recovery, entry):
    """A transactional record is also lost with its marker, which has a later offset."""
    ranges = (one for one in recovery.missing if one.is_in(entry.topic, entry.partition) and one.stop > entry.offset)
    return bool(recovery.failures) or any(one.start <= entry.offset or entry.is_transactional for one in ranges)
