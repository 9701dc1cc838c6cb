"""The number of bytes that uploads prepare and send at once."""

from kit.fakes.clock import FakeClock
from tierd.config.model import RemoteSettings
from tierd.remote.transfer.priority import Priority, use_priority
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.tiering.upload.log_object import UploadWindow


def test_few_parts_are_prepared_while_a_consumer_reads():
    clock, settings = FakeClock(), RemoteSettings()
    transfers = TransferScheduler(clock)
    window = UploadWindow(transfers, lambda: settings)
    assert window.size_bytes == 16 * settings.part_bytes
    with use_priority(Priority.CONSUMER):
        transfers.concurrency.record_latency(30)
    assert window.size_bytes == 3 * settings.part_bytes
    clock.advance(60_000)
    assert window.size_bytes == 16 * settings.part_bytes
