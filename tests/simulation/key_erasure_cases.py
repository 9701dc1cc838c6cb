"""Scripted runs of `tierd erase --key`, whose records a crash, a rollback or another host could bring back."""

from functools import partial

from simulation import mirror_cases, own_cases
from simulation.kernel import kernel
from simulation.snapshots import Snapshot
from tierd.base.errors import RemoteUnavailable

_PLACE = "t", 0


def _write(case, node):
    """Return a key that has a record on *node* which is not in a segment of the bucket."""
    case.produce(node, _PLACE, records=3)
    return case.ledger.of(*_PLACE)[-1].key


def _erase(case, node, key):
    """Also erase a key that only the bucket has."""
    return case.key_eraser.erase(node, "t", sorted({key, case.ledger.of(*_PLACE)[0].key}))


def _finish(case, owner):
    assert owner.copy()[0] == 0
    case.key_eraser.finish(owner)
    assert all(erasure.erased_ms is not None for erasure in case.ledger.key_erasures)
    case.checker.check_snapshot()


def erasure_of_keys_is_interrupted(rng, root, *, is_host_lost):
    case = own_cases.Case(rng, root)
    key = _write(case, case.a)
    case.before(case.a, "put", "-AAAgen", case.a.crash)
    assert _erase(case, case.a, key) != 0
    case.start(owner := case.b, "--recover", "--take-over") if is_host_lost else case.start(owner := case.a)
    case.pass_day()
    owner.command("sweep")
    _finish(case, owner)


def host_is_rolled_back_to_before_an_erasure_of_keys(rng, root):
    case = own_cases.Case(rng, root)
    key = _write(case, case.a)
    snapshot = Snapshot(case.a.data.parent)
    assert _erase(case, case.a, key) == 0
    case.a.crash()
    snapshot.restore()
    case.start(case.a)
    _finish(case, case.a)


def successor_reuses_offsets_below_an_erasure_of_keys(rng, root):
    """The new records with the keys must stay."""
    case = own_cases.Case(rng, root)
    for node in case.nodes:
        node.settings["remote.wal.interval.ms"] = 0
    case.start(case.a)
    for _ in range(6):
        key = _write(case, case.a)
    case.a.command("pause")
    case.before(case.a, "put", ".log", case.a.crash)
    _erase(case, case.a, key)
    case.a.crash()
    case.suspend_faults()
    case.start(case.b, "--recover", "--take-over")
    case.b.command("resume")
    for _ in range(6):
        _write(case, case.b)
    case.pass_day()
    _finish(case, case.b)
    assert any(entry.key in case.ledger.key_erasures[0].keys for entry in case.b.held.values() if entry.node == "b")


def backup_returns_after_a_successor_has_lowered_the_end_of_an_erasure(rng, root):
    """Only the backup has the erased records, at offsets that the successor has not assigned again."""
    case = own_cases.Case(rng, root)
    for node in case.nodes:
        node.settings["remote.wal.interval.ms"] = 0
    case.start(case.a)
    key = _write(case, case.a)
    case.copy_disk(case.a, case.c)

    def refuse_uploads(process, operation, name, _):
        if operation == "put" and name.endswith(".log") and "-AAAgen" not in name:
            raise RemoteUnavailable("simulated")

    case.bucket.before_send = refuse_uploads
    assert _erase(case, case.a, key) == 0
    case.a.crash()
    case.suspend_faults()
    case.start(case.b, "--recover", "--take-over")
    kernel.sleep(10)
    case.b.crash()
    case.start(case.c, "--take-over")
    _finish(case, case.c)


def mirror_fetches_erased_keys_again(rng, root):
    case = mirror_cases.Case(rng, root)
    snapshot = Snapshot(case.mirror.data.parent)
    case.produce("abab")
    case.wait_for_mirror()
    assert case.key_eraser.erase(case.mirror, "t", [b"a"]) == 0
    case.mirror.crash()
    snapshot.restore()
    case.produce("ab")
    case.start()
    case.catch_up()
    case.audit()
    case.key_eraser.finish(case.mirror)


CASES = {
    "erasure_of_keys_is_completed_after_a_crash": partial(erasure_of_keys_is_interrupted, is_host_lost=False),
    "erasure_of_keys_is_completed_by_a_successor": partial(erasure_of_keys_is_interrupted, is_host_lost=True),
    **{
        case.__name__: case
        for case in (
            host_is_rolled_back_to_before_an_erasure_of_keys,
            successor_reuses_offsets_below_an_erasure_of_keys,
            backup_returns_after_a_successor_has_lowered_the_end_of_an_erasure,
            mirror_fetches_erased_keys_again,
        )
    },
}
