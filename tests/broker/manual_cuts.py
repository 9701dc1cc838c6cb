"""A broker with a write-ahead log whose cuts the test takes and confirms."""

from contextlib import contextmanager
from unittest.mock import patch

from broker.client import Client
from broker.file_tier import FileTier
from broker.running import RunningBroker, settings
from kit.fakes.clock import FakeClock
from tierd.broker.wal.cutter import WalCutter

BUCKET = {"tierd_acks_durability": "bucket"}


class ManualCuts(WalCutter):
    requests = 0
    behind = frozenset()

    async def run(self):
        pass

    async def write_last_cut(self):
        pass

    def request_cut(self):
        self.requests += 1

    def is_behind(self, part):
        return part in self.behind


class ProbedTier(FileTier):
    is_conditional = True

    def connect_wal(self, *callbacks):
        return None

    async def has_conditional_writes(self):
        return self.is_conditional


class WalBroker(RunningBroker):
    def take_cut(self):
        """Return the log ends of the cut by topic. `required` and `incomplete` have the topics of its demands."""
        self.run(self._take_cut())
        return {partition.name.topic: end for partition, end in self._ends.items() if not partition.internal}

    async def _take_cut(self):
        for listener in self.broker.wal.listeners:
            await listener.prepare_cut()
        demands = [listener.on_cut(is_full=False) for listener in self.broker.wal.listeners]
        self._ends = {partition: partition.log.log_end for partition in self.partitions}
        names = self.partitions.names
        self.required = {names[part.topic_id.raw] for one in demands for part in one.required_ends}
        self.incomplete = {names[part.topic_id.raw] for one in demands for part in one.incomplete}

    def confirm_cut(self, *behind):
        """Confirm the last cut, without the records of the topics *behind*."""
        left_out = {partition.id for partition in self._ends if partition.name.topic in behind}
        ends = {partition.id: 0 if partition.id in left_out else end for partition, end in self._ends.items()}
        self.broker.wal.behind = left_out
        self.call(lambda: [listener.on_confirmed(ends.get, None) for listener in self.broker.wal.listeners])

    def cut(self, *behind):
        self.take_cut()
        self.confirm_cut(*behind)


@contextmanager
def wal_broker(root):
    """Yield the broker and a client."""
    config = settings(root, remote=True, offsets_topic_partitions=1)
    remote = config.remote.model_copy(update={"wal_interval_ms": 5_000})
    transactions = config.transactions.model_copy(update={"topic_partitions": 1})
    config = config.model_copy(update={"remote": remote, "transactions": transactions})
    broker = WalBroker(config, ProbedTier(root / "tier"), FakeClock())
    with patch("tierd.broker.components.WalCutter", ManualCuts):
        broker.start()
    try:
        with Client(broker.address) as client:
            yield broker, client
    finally:
        broker.stop()
