"""A periodic checkpoint never undoes log start offsets that are durable but not applied to every log yet."""

from pathlib import Path
from unittest.mock import patch

from broker.client import Client, batch
from broker.running import RunningBroker, settings
from tierd.base.clock import SystemClock
from tierd.broker.partitions.partition import Partition


def test_checkpoint_between_two_logs_of_an_update_has_all_new_offsets(tmp_path: Path) -> None:
    broker = RunningBroker(settings(tmp_path), None, SystemClock())
    broker.start()
    try:
        with Client(broker.address) as client:
            client.create("t", partitions=2)
            for number in range(2):
                client.produce("t", batch(3), partition=number)
        targets = {broker.partitions.get("t", number): 2 for number in range(2)}
        starts, seen = broker.directories[0].starts, []
        with patch.object(Partition, "wake", lambda _: seen.append(starts.rows())):
            assert broker.run(broker.partitions.log_starts.move(targets)) == {}
        assert seen == [{partition.name: 2 for partition in targets}] * 2
    finally:
        broker.stop()
