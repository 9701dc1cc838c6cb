"""The mirror scenario with the WAL, in which a healthy mirror is also lost. See `wal`."""

from simulation import mirror_scenario
from simulation.kernel import Violation, kernel
from simulation.progress import accept_gaps
from simulation.wal import checks, objects, recoveries
from simulation.wal.setup import INTERVAL

_BACKLOG_S = 15
"""Slow responses and backoffs end within this time, and a backlog is uploaded."""


class Scenario(mirror_scenario.Scenario):
    def __init__(self, rng, root):
        super().__init__(rng, root)
        age_ms = rng.choice([10_000, 3_600_000])
        for node in self.nodes:
            node.settings["defaults.tierd.archive.max.age.ms"] = age_ms
        self._interval_ms = self.mirror.settings[INTERVAL]

    def choose_events(self):
        inherited = [getattr(Scenario, event.__name__) for event in super().choose_events()[:4]]
        further = self.rng.choice([Scenario.cut_power, Scenario.erase, Scenario.toggle_wal])
        events = [*inherited, further, Scenario.lose_healthy_host]
        return self.rng.sample(events, len(events))

    def operate(self, node):
        """Frequent uploads of segments would leave little to the WAL."""
        if self.rng.random() < 0.3:
            super().operate(node)

    def lose_healthy_host(self, node):
        self.suspend_faults()
        self.bucket.unreachable.clear()
        node.thaw()
        node.disk.free_bytes = None
        node.wait_until_ready()
        kernel.sleep(_BACKLOG_S)
        is_owner = (self.observe(node) or {}).get("claim") == "held" and node is self.mirror
        if is_owner and node.settings[INTERVAL]:
            fetched = checks.read_disk(node)
            kernel.sleep(self._interval_ms / 1000 + checks.ALLOWANCE_S)
            checks.require_same_as_disk(node)
            self._check_restore(fetched, is_damaged=False)
            self._check_restore(fetched, is_damaged=True)
            self.lose_disk(node)
        self.start_faults()

    def _check_restore(self, fetched, *, is_damaged):
        """*fetched* has the records that the mirror has had for long enough."""
        copy = self.bucket.snapshot()
        if is_damaged and not objects.damage_some(self.rng, copy):
            return
        restored = recoveries.restore_mirror(copy, self.ledger)
        if restored.error is not None or (restored.failures and not is_damaged):
            raise Violation(f"3: restore fails: {restored.error or restored.failures}")
        kernel.count("wal: checked restore")
        for record, path in fetched.items():
            history = self.ledger.add_history(path.parent.name.rpartition("-")[0], record.topic_id)
            entry = self.ledger.entries[self.ledger.identify(history, record.value)]
            is_reported = restored.failures or restored.missing.covers(history, entry.partition, entry.offset)
            if not (entry.value in restored.offsets or self.ledger.is_removable(entry) or (is_damaged and is_reported)):
                raise Violation(f"19: restore lacks {entry}, which the mirror had. It reports {restored.missing}")

    def cut_power(self, node):
        node.crash()
        checks.require_flushed(node, lambda: mirror_scenario.Scenario.cut_power(self, node))

    def toggle_wal(self, node):
        node.settings[INTERVAL] = 0 if node.settings[INTERVAL] else self._interval_ms
        self.rng.choice([self.restart, self.lose_disk])(node)

    def erase(self, node):
        super().erase(node)
        erased = {(one.topic[-22:], one.partition, one.offset) for one in self.ledger.entries.values() if one.is_erased}
        checks.require_absent(self.bucket, lambda record: record[:3] in erased, "it was erased")

    def run(self):
        super().run()
        accept_gaps(self.mirror, self.mirror.command("gaps", "list")[1])
        checks.require_cleanup(self.mirror)


def run(rng, root):
    Scenario(rng, root).run()
