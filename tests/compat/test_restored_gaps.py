"""Up to 0.3.0, a restore for tierd aborted the transactions at a gap without markers, which hid later ones too."""

import shutil
from itertools import count

import pytest

from kit.builders.logs import DataDirectory
from kit.builders.lossy_archive import append_and_consume
from kit.checkers.restored_log import read_committed_offsets
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from tierd.config.topic_settings import TopicSettings

pytestmark = [pytest.mark.e2e, pytest.mark.parametrize("mode", ["restored-gaps"])]


def read_files(data, ledger):
    return {topic: list(map(read_committed_offsets, sorted(data.glob(f"{topic}-*")))) for topic in ledger}


def test_directory_is_repaired_when_it_is_first_opened(installation):
    ledger = installation.ledger
    with installation.broker("unopened") as daemon:
        assert {topic: append_and_consume(daemon, topic) for topic in ledger} == ledger
    for topic, logs in read_files(daemon.data, ledger).items():
        assert [offsets[:-1] for offsets in logs] == ledger[topic]  # `append_and_consume` has appended a record


def test_uploaded_directory_is_repaired_and_can_be_evicted(installation):
    ledger = installation.ledger
    with installation.serve() as daemon:
        assert read_files(daemon.data, ledger) == ledger
    with installation.serve() as daemon:
        assert {topic: append_and_consume(daemon, topic) for topic in ledger} == ledger
        installation.json("copy", "--wait", "--roll")
        installation.json("evict")
        assert {topic: append_and_consume(daemon, topic) for topic in ledger} == ledger
        assert daemon.status()["problems"] == []


def test_restore_of_its_archive_has_the_markers(installation):
    """Up to 0.3.0, a restore did not record its gaps, so they are not accepted in the new bucket."""
    has_accepted_gaps = any(installation.root.glob("unopened/data/*/tierd-gaps-*.json"))
    installation.run_checked("restore REMOTE --to ROOT/again --zookeeper-broker 1", code=0 if has_accepted_gaps else 1)
    assert read_files(installation.root / "again", installation.ledger) == installation.ledger


@pytest.mark.parametrize("partition", [pytest.param(1, marks=pytest.mark.full), 7], ids=["same index", "new index"])
def test_repair_survives_a_power_failure_at_any_step(installation, partition):
    name, settings = f"middle.accepted-{partition}", TopicSettings(segment_index_bytes=1024)
    original = installation.root / "unopened" / "data"
    for other in set(original.glob("*.accepted-*")) - {original / name}:
        shutil.rmtree(other)
    for steps in count(1):
        root = shutil.copytree(original, installation.root / str(steps) / "data").parent
        disk = PowerCutDisk(root, dies_at=steps)
        try:
            DataDirectory(root, disk=disk).open(settings=settings).close(clean=False)
            break
        except PowerCut:
            disk.lose_unsynced(None)
        DataDirectory(root).open(settings=settings).close(clean=True)
        assert read_committed_offsets(root / "data" / name) == installation.ledger["middle.accepted"][partition]
    assert steps > 3
