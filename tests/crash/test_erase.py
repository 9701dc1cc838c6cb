"""A power cut at each step of `tierd erase`. After a restart, the erasure has either not begun or is completed."""

import asyncio
from contextlib import suppress
from itertools import count

import pytest

from broker.client import Client, batch
from kit.checkers.marker_search import search_files
from kit.fakes.power_cut_disk import PowerCut
from kit.harnesses import daemon_ops
from kit.harnesses.power_cut_machine import Machine, MachineRun
from tierd.config.state_files import ERASURES

pytestmark = pytest.mark.slow

MARKER = b"v" * 50
SETTINGS = {"retention.ms": "-1"}


def populate(boot, client):
    """Leave records in the bucket and the cache, in both tiers, and in the active segment."""
    client.create("cards")
    for step in range(3):
        assert client.produce("cards", batch(size=len(MARKER))).error_code == 0
        if step < 2:
            boot.run_command("copy", wait=True, roll=True)
        if step == 0:
            boot.run_command("evict")
    daemon_ops.until("the remote read", lambda: bool(client.fetch("cards", 0, max_wait=500).records))


def erase_until_cut(machine, disk_step, bucket_step):
    """Return whether the command reported success before the power was cut."""
    boot = MachineRun(machine)
    try:
        with Client(boot.start()) as client:
            populate(boot, client)
        if bucket_step is not None:
            boot.end(clean=True)
            boot = MachineRun(machine, tierer_dies=bucket_step)
            boot.start()
        boot.disk.power_on(disk_step, boot.disk.on_cut)
        boot.run_command("erase", topic="cards", before_ms=None)
        return True
    except PowerCut:
        return False
    finally:
        boot.cut()
        with suppress(PowerCut):
            boot.end()
        boot.disk.lose_unsynced()


def check_restart(machine, *, is_reported):
    """Return whether the erasure had begun."""
    is_journaled = (machine.state / ERASURES).exists()
    if is_reported:
        assert search_files(machine.work_dir, marker=MARKER) == []
    boot = MachineRun(machine)
    try:
        with Client(boot.start()) as client:
            assert client.produce("cards", batch(size=5)).base_offset == 9
            resuming = boot.call(lambda: asyncio.ensure_future(boot.erase.resume()))
            daemon_ops.until("the journal is empty", lambda: not boot.erase.list_warnings())
            boot.call(resuming.cancel)
            log_start = client.list_offsets("cards", -2).offset
            assert log_start == 9 or (log_start == 0 and not is_journaled and not is_reported)
            if log_start:
                assert search_files(machine.work_dir, marker=MARKER) == []
                assert daemon_ops.head(machine.bucket, "cards")["erased_to"] == 9
            else:
                daemon_ops.until("the first read", lambda: bool(client.fetch("cards", 0, max_wait=500).records))
            assert client.fetch("cards", 9).records
            return bool(log_start)
    finally:
        boot.end(clean=True)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", ["disk", "bucket"])
@pytest.mark.parametrize("stride", [pytest.param(1, marks=pytest.mark.full), 9])
def test_erasure_survives_a_power_cut(tmp_path, kind, stride):
    completed_after_cut = 0
    for step in count(1 + stride // 2, stride):
        (work_dir := tmp_path / str(step)).mkdir()
        machine = Machine(work_dir, SETTINGS)
        bucket_step = f"{('before', 'after')[step % 2]}:{1 + step // 2}"
        is_reported = erase_until_cut(machine, *((step, None) if kind == "disk" else (None, bucket_step)))
        completed_after_cut += check_restart(machine, is_reported=is_reported) and not is_reported
        if is_reported:
            break
    assert completed_after_cut
