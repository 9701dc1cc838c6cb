"""The mirror scenario with a source that rebuilds its batches. In half of the seeds, it first gains topic ids."""

from simulation import mirror_scenario
from simulation.kernel import kernel
from simulation.other_source import Upgrade, imitate_other_source


class Scenario(mirror_scenario.Scenario):
    def _start_first_mirror(self):
        self.workload.settle()
        self.ledger.follow_cluster()
        upgrade = Upgrade.prepare(self.cluster) if self.rng.random() < 0.5 else Upgrade()
        imitate_other_source(upgrade)
        self.ledger.are_batches_split = True
        super()._start_first_mirror()
        while upgrade.old_brokers:
            self._upload_everything()
            self.rng.choice([self.restart, self.lose_disk, self.observe])(self.mirror)
            kernel.count("broker that gains topic ids")
            upgrade.old_brokers.remove(self.rng.choice(sorted(upgrade.old_brokers)))
            self.supervise()
            self.mirror.wait_until_ready()
        self._upload_everything()


def run(rng, root):
    Scenario(rng, root).run()
