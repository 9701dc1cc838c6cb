"""Scripted runs without bucket faults: every mishap once, and pairs of mishaps that a seed rarely has."""

from simulation import mirror_mishaps_scenario, own_mishaps_scenario
from simulation.kernel import kernel

_JUMP_S = 40 * 86_400
"""Longer than the default retention in these scenarios, and than that of group offsets."""
_STEPS = (
    *(".log is lost", "the directory", "is unmounted", "state is rolled back", "host is rolled back"),
    *(".rsm-manifest is damaged", "is put back", "its clock is off by 3", "its clock is off by -"),
)
"""What the trace must show, because an event does nothing if its conditions are not met."""


class _EveryMishap:
    def start_faults(self):
        self.take_snapshot(self.nodes[0])

    def choose_events(self):
        scenario = type(self)
        for event in (
            *(scenario.prepare, scenario.put_back_topic_file, scenario.roll_back_state, scenario.roll_back_host),
            *(scenario.unmount, scenario.jump_forward, scenario.jump_back, scenario.damage_new_manifest),
            *(scenario.remove_waiting_segment, scenario.remove_partition),
        ):
            self.supervise()
            self.nodes[0].wait_until_ready()
            yield event

    def jump_forward(self, node):
        self.jump_clock(node, _JUMP_S)

    def jump_back(self, node):
        self.jump_clock(node, -_JUMP_S)

    def damage_new_manifest(self, node):
        node.command("copy", "--roll", "--wait", "--timeout", "30s")
        self.damage_manifest(node, must_be_local=True)

    def remove_waiting_segment(self, node):
        node.command("pause")
        kernel.sleep(15)
        self.remove_segment(node)
        kernel.sleep(3)
        self.supervise()
        assert node.wait_until_ready(), node.daemon.err
        assert node.command("resume")[0] == 0

    def check_steps(self):
        steps = [text for _, _, text, kind in kernel.trace if kind == "step"]
        missing = [phrase for phrase in _STEPS if not any(phrase in step for step in steps)]
        assert not missing, missing


class _Own(_EveryMishap, own_mishaps_scenario.Scenario):
    workload_share = 0

    def create_topic(self, node):
        name = f"t{next(self._serial)}"
        settings = "--set", "internal.segment.bytes=300", "--retention=60s"
        if node.is_ready and node.command("topics", "create", name, *settings)[0] == 0:
            self.ledger.topics[name] = 1
            self.ledger.retention_ms[name] = 60_000

    def operate(self, node):
        node.observe()

    def prepare(self, node):
        self.keep_forever(node)
        self.create_topic(node)


class _Mirror(_EveryMishap, mirror_mishaps_scenario.Scenario):
    def __init__(self, rng, root):
        super().__init__(rng, root)
        self.mirror.settings |= {
            "mirror.refresh.interval.ms": 10_000,
            "defaults.internal.segment.bytes": 300,
            "defaults.local.retention.ms": 3_600_000,
        }

    def create_topics(self, *_):
        self.cluster.create_topic("events", 1)

    def operate(self, node):
        self.resolve_truncations(node)

    def prepare(self, node):
        self.copy(node)
        self.take_snapshot(node)
        self.cluster.add_partitions(self.cluster.partitions[0].topic, 1)
        kernel.sleep(12)


class _SlowClockAndRollback(_Own):
    """A group commits while the clock is slow. The rollback then loses the state directory's record of that."""

    def __init__(self, rng, root, roll_back, *, is_corrected_first=True):
        super().__init__(rng, root)
        self._roll_back = roll_back
        self._is_corrected_first = is_corrected_first

    def choose_events(self):
        return [type(self).commit_and_roll_back]

    def commit_and_roll_back(self, node):
        kernel.set_clock(node.name, -_JUMP_S)
        kernel.sleep(6)
        self.commit(node)
        if self._is_corrected_first:
            kernel.set_clock(node.name, 0)
            kernel.sleep(6)
        daemon = node.daemon
        self._roll_back(self, node)
        assert daemon.exit_code is not None
        kernel.set_clock(node.name, 0)
        kernel.sleep(20)


def _run(scenario):
    scenario.run()
    scenario.check_steps()


CASES = {
    "own_has_every_mishap": lambda rng, root: _run(_Own(rng, root)),
    "mirror_has_every_mishap": lambda rng, root: _run(_Mirror(rng, root)),
    "slow_clock_then_state_rollback": lambda rng, root: _SlowClockAndRollback(rng, root, _Own.roll_back_state).run(),
    "slow_clock_then_host_rollback": lambda rng, root: _SlowClockAndRollback(rng, root, _Own.roll_back_host).run(),
    "state_rollback_under_a_slow_clock": lambda rng, root: _SlowClockAndRollback(
        rng, root, _Own.roll_back_state, is_corrected_first=False
    ).run(),
}
