"""Cuts leave every transaction complete or absent, over generated producer histories."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from hypothesis import given
from hypothesis import strategies as st

from tierd.base.ids import PartitionId, Uuid
from tierd.recovery.restore.cut.transaction_scan import Transaction
from tierd.recovery.restore.cut.until import lower_to_boundaries

PARTS = [PartitionId(Uuid(bytes(range(16))), number) for number in range(3)]


@dataclass
class History:
    """Producers write consecutive transactions to shared logs."""

    raises: bool
    """Whether ending a transaction bumps the producer epoch."""
    logs: dict[PartitionId, list[Transaction]] = field(default_factory=lambda: {part: [] for part in PARTS})
    ends: dict[PartitionId, int] = field(default_factory=lambda: dict.fromkeys(PARTS, 0))
    names: dict[tuple[PartitionId, int], tuple[int, int]] = field(default_factory=dict)
    """The transaction that starts at each partition and offset."""
    open: dict[int, dict[PartitionId, Transaction]] = field(default_factory=dict)
    epochs: dict[int, int] = field(default_factory=dict)
    begun: dict[int, int] = field(default_factory=dict)
    now_ms: int = 0
    ahead_ms: int = 0
    """The skew of the clients' clock."""

    def write(self, producer: int, part: PartitionId) -> None:
        self.now_ms += 10
        at = self.ends[part]
        self.ends[part] += 1
        mine = self.open.setdefault(producer, {})
        if not mine:
            self.begun[producer] = self.begun.get(producer, 0) + 1
        if part not in mine:
            self.names[part, at] = (producer, self.begun[producer])
            epoch = self.epochs.setdefault(producer, 0)
            mine[part] = Transaction(
                partition=part,
                producer_id=producer,
                epoch=epoch,
                open_ms=self.now_ms,
                began_ms=self.now_ms + self.ahead_ms,
                first=at,
            )

    def end(self, producer: int) -> None:
        mine = self.open.pop(producer, {})
        self.epochs[producer] = epoch = self.epochs.get(producer, 0) + self.raises
        self.now_ms += 10
        for part, txn in mine.items():
            self.now_ms += 1
            self.ends[part] += 1
            self.logs[part].append(txn.with_marker(self.ends[part] - 1, self.now_ms, epoch))

    def close(self) -> None:
        """Add the open transactions to the logs, without markers."""
        for mine in self.open.values():
            for part, txn in mine.items():
                self.logs[part].append(txn)

    def named(self, part: PartitionId, txn: Transaction) -> tuple[int, int]:
        return self.names[part, txn.first]

    def truth(self, cuts: dict[PartitionId, int]) -> dict[PartitionId, int]:
        """Compute the exact result from the transactions' true identities."""
        cuts = dict(cuts)
        while True:
            gone = {
                self.named(part, txn) for part, own in self.logs.items() for txn in own if txn.is_cut_at(cuts[part])
            }
            lower = {
                part: min([cuts[part], *(txn.first for txn in own if self.named(part, txn) in gone)])
                for part, own in self.logs.items()
            }
            if lower == cuts:
                return cuts
            cuts = lower


ACTIONS = st.lists(st.tuples(st.integers(0, 2), st.integers(0, 5)), max_size=60)


def build_history(actions: Sequence[tuple[int, int]], *, raises: bool, ahead_ms: int = 0) -> History:
    history = History(raises, ahead_ms=ahead_ms)
    for producer, action in actions:
        if action < 3:
            history.write(producer, PARTS[action])
        elif action == 3:
            history.end(producer)
        else:
            history.ends[PARTS[action - 4]] += 1  # a non-transactional write
    history.close()
    return history


@given(ACTIONS, st.lists(st.integers(0, 20), min_size=3, max_size=3))
def test_cuts_are_exact_if_every_transaction_bumps_the_epoch(
    actions: list[tuple[int, int]], targets: list[int]
) -> None:
    history = build_history(actions, raises=True)
    cuts = {part: min(targets[part.partition], end) for part, end in history.ends.items()}
    assert lower_to_boundaries(cuts, history.logs) == history.truth(cuts)


@given(ACTIONS, st.lists(st.integers(0, 20), min_size=3, max_size=3), st.sampled_from([0, -1_000_000, 1_000_000]))
def test_no_transaction_is_split_without_epoch_bumps(
    actions: list[tuple[int, int]], targets: list[int], ahead_ms: int
) -> None:
    """With older clients, markers are matched by time. More may be cut than necessary, but never a part."""
    history = build_history(actions, raises=False, ahead_ms=ahead_ms)
    cuts = {part: min(targets[part.partition], end) for part, end in history.ends.items()}
    settled = lower_to_boundaries(cuts, history.logs)
    truth = history.truth(cuts)
    assert all(settled[part] <= truth[part] for part in cuts)
    if not ahead_ms and not history.open:
        assert settled == truth, "with correct clocks, the cuts are exact"
    kept: dict[tuple[int, int], set[bool]] = {}
    for part, own in history.logs.items():
        for txn in own:
            whole = not txn.is_cut_at(settled[part])
            assert whole or txn.first >= settled[part]
            kept.setdefault(history.named(part, txn), set()).add(whole)
    assert all(len(found) == 1 for found in kept.values())


def test_other_times_producers_and_marker_epochs_are_other_transactions() -> None:
    a, b, _ = PARTS
    txn = Transaction(partition=a, producer_id=1, epoch=0, open_ms=0, first=5)

    def cut_with(other: Transaction) -> dict[PartitionId, int]:
        return lower_to_boundaries({a: 7, b: 20}, {a: [txn.with_marker(8, 1_000, 0)], b: [replace(other, partition=b)]})

    later, fenced = txn.with_marker(8, 900_000, 0), txn.with_marker(8, 1_500, 1)
    other_producer = replace(txn, producer_id=2).with_marker(8, 1_000, 0)
    for other in (later, other_producer, fenced):
        assert cut_with(other) == {a: 5, b: 20}
    assert cut_with(txn.with_marker(8, 1_500, 0)) == {a: 5, b: 5}
