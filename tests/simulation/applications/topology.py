"""The applications of one seed.

| Group       | What it does                                                                                   |
|-------------|------------------------------------------------------------------------------------------------|
| `sums`      | Filters `payments` into `sums-x-repartition`, which it copies to `sums-out` and purges         |
| `screening` | Reads `payments` in transactions that commit only offsets                                      |
| `dashboard` | Reads `sums-out` and commits without transactions. It is sometimes deleted                     |
| `idle`      | Has committed only before tierd started                                                        |
"""

from itertools import count

from simulation.applications.members import Consumer, Processor

APPLICATION = "sums"


class Topology:
    def __init__(self, brokers, rng):
        self._brokers, self._rng = brokers, rng
        self._payment_numbers = count()
        self.payments, self.repartition, self.results = (
            brokers.cluster.create_topic(name, rng.choice(counts)).partitions
            for name, counts in (("payments", [1, 2]), ("sums-x-repartition", [1, 2]), ("sums-out", [1]))
        )
        self.repartition[0].topic.further_settings.update({"retention.ms": "-1", "retention.bytes": "-1"})
        self.bumps_epoch = rng.random() < 0.5
        """Whether the producers use transaction version 2."""
        tasks = [*self.payments, *self.repartition]
        assignment = rng.choice([[tasks], [self.payments, self.repartition], [tasks[::2], tasks[1::2]]])
        threads = [(APPLICATION, inputs, self.route) for inputs in assignment]
        threads += [("screening", self.payments, lambda *_: None)] * (rng.random() < 0.6)
        self._processors = [Processor(brokers, rng, *thread, bumps_epoch=self.bumps_epoch) for thread in threads]
        self._dashboard = Consumer(brokers, rng, "dashboard", self.results)
        self._idle = Consumer(brokers, rng, "idle", self.payments)
        self.members = [*self._processors, self._dashboard, self._idle]

    def route(self, partition, payment):
        if partition in self.repartition:
            return self.results[0]
        return None if payment % 5 == 0 else self.repartition[payment % len(self.repartition)]

    def write_past(self):
        for _ in range(4):
            self._pay()
            self._idle.consume()

    def start(self, repeat):
        """Return the actors. *repeat* is that of `Hosts`."""
        rng = self._rng
        actors = [repeat(0.6, self._pay), repeat(2, self._show_results)]
        actors += [repeat(rng.choice([0.1, 1]), processor.process) for processor in self._processors]
        if rng.random() < 0.7:
            actors.append(repeat(rng.choice([2, 8]), self._purge))
        return actors

    def _pay(self):
        values = [b"%d" % next(self._payment_numbers) for _ in range(self._rng.randint(1, 2))]
        self._brokers.produce(self._rng.choice(self.payments), values)

    def _show_results(self):
        if self._rng.random() < 0.15:
            self._dashboard.delete_group()
        else:
            self._dashboard.consume()

    def _purge(self):
        for processor in self._processors:
            for partition in self.repartition:
                self._brokers.purge(partition, processor.offsets.get(partition, 0))
