"""Scripted runs of a mirror whose source rebuilds its batches and gains topic ids."""

from simulation import mirror_cases
from simulation.other_source import Upgrade, imitate_other_source


class _UpgradeCase(mirror_cases.Case):
    upgrade = None

    def start(self):
        if self.upgrade is None:
            self.upgrade = Upgrade.prepare(self.cluster)
            imitate_other_source(self.upgrade)
        super().start()


def mirror_is_recovered_during_a_rolling_upgrade(rng, root):
    case = _UpgradeCase(rng, root)
    case.network.switch_rate = 0.5
    first = case.wait_for_mirror()
    for broker_id in case.cluster.brokers:
        case.produce("abc")
        assert case.copy(case.mirror)[0] == 0
        case.lose_disk(case.mirror)
        case.upgrade.old_brokers.remove(broker_id)
        case.start()
        assert case.wait_for_mirror()["topic_id"] == first["topic_id"]
    case.produce("de")
    case.converge()


def mirror_misses_an_unclean_election_with_rebuilt_batches(rng, root):
    imitate_other_source(Upgrade())
    mirror_cases.mirror_misses_an_unclean_election(rng, root)


CASES = {
    "mirror_is_recovered_during_a_rolling_upgrade": mirror_is_recovered_during_a_rolling_upgrade,
    "mirror_misses_an_unclean_election_with_rebuilt_batches": mirror_misses_an_unclean_election_with_rebuilt_batches,
}
