"""Scripted runs in which the producers stop, and `copy --wait --roll` runs at once. A plain recovery has everything."""

from functools import partial
from itertools import product

from simulation import mirror_cases, readers, watch_cases
from simulation.kafka.cluster import Transaction
from simulation.kernel import kernel

_TIMESTAMP_SHIFTS_MS = {"current": 0, "old": -86_400_000, "future": 1_800_000}


def _produce(case, partition, transaction, shift_ms):
    case.cluster.produce(partition, [b"k"], transaction, timestamp_ms=kernel.now_ms + shift_ms)
    _replicate(case, partition)


def _replicate(case, partition):
    for follower in [*partition.state.in_sync] * 2:
        case.cluster.fetch(partition, follower)


def plain_restore_has_every_record(rng, root, mode, shift_ms, *, has_transaction):
    """The topic `idle` has no record, and must not hold the cut back."""
    case = {"mirror": mirror_cases, "watch": watch_cases}[mode].Case(rng, root)
    partitions = case.cluster.create_topic("last", 2).partitions
    case.cluster.create_topic("idle", 1)
    kernel.sleep(15)
    for _ in range(2):
        transaction = Transaction(100, 0) if has_transaction else None
        for partition in partitions:
            _produce(case, partition, transaction, shift_ms)
        if transaction is not None:
            case.cluster.end_transaction(transaction, commit=True)
        for partition in partitions:
            _replicate(case, partition)
    for node in case.nodes:
        assert node.command("copy", "--wait", "--roll", timeout_s=600)[0] == 0, node.last_output
    for node in case.nodes:
        node.crash()
    code, document = readers.run_restore(case.bucket)
    ends = [row["log_end"] for row in document["partitions"] if row["topic"] == "last"]
    assert (code, ends) == (0, [partition.leader.end for partition in partitions]), document
    assert "consistent" in document


CASES = {
    f"plain_restore_after_a_final_copy_in_{mode}_mode_has_{age}_{kind}": partial(
        plain_restore_has_every_record, mode=mode, shift_ms=shift_ms, has_transaction=kind == "transactions"
    )
    for mode, (age, shift_ms), kind in product(
        ("mirror", "watch"), _TIMESTAMP_SHIFTS_MS.items(), ("records", "transactions")
    )
}
