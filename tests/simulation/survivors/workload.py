"""Runs an application for each version of the transaction protocol."""

import random
from contextlib import contextmanager
from functools import partial

from simulation import kafka_client
from simulation.kafka.formats import Batch, Record
from simulation.kernel import Violation, kernel
from simulation.survivors.application import INPUT, RESULTS, Application
from simulation.wal.setup import INTERVAL

_INPUT_RECORDS = 1_000
_PARTITIONS = 0, 1
"""They are on different disks."""


class Workload:
    def __init__(self, scenario):
        self._scenario = scenario
        self._rng = random.Random(scenario.rng.random())
        self.applications = [Application(scenario, version) for version in (1, 2)]
        self.has_wal = scenario.owner.settings.get(INTERVAL) != 0
        self.waits_for_bucket = self.has_wal and self._rng.random() < 0.5
        self._busy = set()

    def create_topics(self):
        """The input is deleted at once, because the groups need only its offsets."""
        node = self._scenario.owner
        durability = ("--set", "tierd.acks.durability=bucket") if self.waits_for_bucket else ()
        settings = *durability, "--set", "internal.segment.bytes=1000"
        assert node.command("topics", "create", RESULTS, "--partitions", len(_PARTITIONS), *settings)[0] == 0
        self._scenario.ledger.topics[RESULTS] = len(_PARTITIONS)
        assert node.command("topics", "create", INPUT[0])[0] == 0
        records = tuple(Record(at, kernel.now_ms, b"", b"") for at in range(_INPUT_RECORDS))
        batch = Batch(base=0, stop=len(records), leader_epoch=0, records=records, max_timestamp_ms=kernel.now_ms)
        kafka_client.produce(node, *INPUT, batch)
        assert node.command("erase", INPUT[0], "--yes")[0] == 0

    def list_actions(self):
        """Return for each application a function that takes the node, and runs a transaction."""
        return [partial(self._transact, application) for application in self.applications]

    def _transact(self, application, _):
        rng = self._rng
        if application not in self._busy:
            partitions = rng.choices(_PARTITIONS, k=rng.randint(1, 3))
            application.transact(partitions, lambda: kernel.sleep(rng.uniform(0, 1)), commit=rng.random() < 0.8)

    @contextmanager
    def in_transactions(self, duration_s=None):
        """Have the idle applications write to one partition before the body, and to the other one after it."""
        may_continue = False

        def pause():
            while not may_continue:
                kernel.sleep(0.2)

        def transact(application):
            application.transact(self._rng.sample(_PARTITIONS, 2), pause)
            self._busy.remove(application)

        for application in self.applications:
            self._busy.add(application)
            kernel.spawn(partial(transact, application))
        kernel.sleep(duration_s or self._rng.choice([0.3, 6]))
        yield
        may_continue = True

    def wait_until_idle(self):
        while self._busy:
            kernel.sleep(0.2)

    def commit_everywhere(self):
        """Call it without faults. An old producer may get an abortable and then a fatal error."""
        self.wait_until_idle()
        for application in self.applications:
            if not any(application.transact(_PARTITIONS) for _ in range(3)):
                raise Violation(f"25: {application.name} cannot commit, although the faults have stopped")
