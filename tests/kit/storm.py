"""What befalls a Kafka cluster, its tierds and their bucket while clients write; after each deed all are back."""

import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from kit.fleet import Fleet
from kit.proxy import Proxy
from kit.tiers import until
from kit.trial import KEPT_MS, WAIT_S, Trial
from kit.witness import offsets

_A_WHILE = 600
"""Records: each partition closes a segment meanwhile."""
_BRIEF_MS = 10_000
"""Kafka's retention when it is to forget; the reader that reads along must not be later."""
_SKEWS_S = (0, 200, -200, 7_200, -7_200)


@dataclass
class Storm:
    fleet: Fleet
    clients: Trial
    line: Proxy
    """Between the tierds and their bucket."""
    dice: random.Random
    done: Counter[str] = field(default_factory=Counter)

    def anything(self) -> None:
        self._one_of(*self._small, self.bucket_away, self.tierd_away)

    def leader_moved(self) -> None:
        self.fleet.kafka.lead(*self.dice.choice(self.clients.parts), self._node())

    def reassigned(self) -> None:
        """One broker loses its replica, gets a new one without what Kafka has deleted, and leads."""
        kafka, part, node = self.fleet.kafka, self.dice.choice(self.clients.parts), self._node()
        kafka.reassign(*part, [other for other in kafka.nodes if other != node])
        self.clients.more(_A_WHILE)
        kafka.reassign(*part, list(kafka.nodes))
        kafka.lead(*part, node)

    def broker_killed(self) -> None:
        node = self._node()
        self.fleet.kafka.nodes[node].kill()
        self._broker_back(node)

    def broker_stopped(self) -> None:
        node = self._node()
        self.fleet.kafka.nodes[node].stop()
        self._broker_back(node)

    def tierd_killed(self) -> None:
        with self._without_tierd(self._node()):
            self.clients.more(_A_WHILE)

    def tierd_away(self) -> None:
        """That of a leader, for longer than Kafka's retention: only its followers' have what it has missed."""
        with self._without_tierd(self._leader()):
            self._outlast_retention()

    def bucket_away(self) -> None:
        """For longer than Kafka's retention, and more happens before it is back."""
        with self._without_bucket():
            self._outlast_retention()
            for _ in range(self.dice.randrange(3)):
                self._one_of(*self._small)

    def both_away(self) -> None:
        with self._without_bucket():
            self.tierd_away()

    @property
    def _small(self) -> tuple[Callable[[], None], ...]:
        return self.leader_moved, self.reassigned, self.broker_killed, self.broker_stopped, self.tierd_killed

    def _one_of(self, *deeds: Callable[[], None]) -> None:
        deed = self.dice.choice(deeds)
        print(f"{self.clients.ledger.count} records: {deed.__name__}", flush=True)
        deed()
        self.done[deed.__name__.replace("_", " ")] += 1
        self.clients.more(self.dice.randrange(2 * _A_WHILE))

    def _node(self) -> int:
        return self.dice.choice(list(self.fleet.tierds))

    def _leader(self) -> int:
        topic, number = self.dice.choice(self.clients.parts)
        return self.fleet.kafka.partitions(topic)[number].leader

    def _broker_back(self, node: int) -> None:
        kafka = self.fleet.kafka
        self.clients.more(_A_WHILE)
        kafka.nodes[node].start()
        topics = [*self.clients.ids, "__transaction_state"]
        until("all replicas are in sync", lambda: all(map(kafka.is_whole, topics)), timeout_s=WAIT_S)

    @contextmanager
    def _without_tierd(self, node: int) -> Iterator[None]:
        """It comes back with another clock."""
        tierd = self.fleet.tierds[node]
        tierd.kill()
        yield
        tierd.env["CLOCK_SKEW_S"] = str(self.dice.choice(_SKEWS_S))
        tierd.start()

    @contextmanager
    def _without_bucket(self) -> Iterator[None]:
        self.line.cut()
        yield
        self.line.join()

    def _outlast_retention(self) -> None:
        """Until no broker has a file any more with what is written now."""
        kafka = self.fleet.kafka
        ends = {part: end for part, (_, end) in offsets(kafka.bootstrap, self.clients.parts).items()}

        def forgotten() -> bool:
            return all(
                int(path.name[:20]) > end
                for (topic, number), end in ends.items()
                for node in kafka.nodes.values()
                for path in (node.data / f"{topic}-{number}").glob("*.log*")
            )

        self.clients.read_along_to(ends)
        for topic in self.clients.ids:
            kafka.alter(topic, retention_ms=_BRIEF_MS)
        until("Kafka has deleted it", forgotten, timeout_s=WAIT_S)
        for topic in self.clients.ids:
            kafka.alter(topic, retention_ms=KEPT_MS)
