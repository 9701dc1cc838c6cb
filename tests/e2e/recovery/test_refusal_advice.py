"""A start that is refused after a loss prints a command that works, and the other commands agree with it."""

import shutil

import pytest

from e2e.disks import connect
from kit.clients import transactions
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.harnesses.doctor import doctor
from kit.harnesses.kafka_metadata import commit
from kit.harnesses.recovery_host import wait_for_markers
from kit.servers.daemon import Daemon, running

pytestmark = pytest.mark.e2e

full = pytest.mark.full


@pytest.mark.parametrize(
    ("lost", "flags", "advised"),
    [
        ("both disks", "", "--lost"),
        pytest.param("both disks", "--recover --take-over", "--lost", marks=full),
        ("host", "", "--recover"),
        pytest.param("host", "--recover", "--take-over", marks=full),
        pytest.param("host", "--take-over", "--recover", marks=full),
        pytest.param("host", "--lost /mnt/old", "--recover", marks=full),
        pytest.param("first disk and state", "", "--take-over", marks=full),
        pytest.param("nothing", "--recover --apply-retention", "--data", marks=full),
    ],
)
def test_refused_start_prints_a_command_that_works(host, lost, flags, advised):
    directories = {
        "both disks": host.disks,
        "host": [*host.disks, host.state],
        "first disk and state": [host.disks[0], host.state],
        "nothing": [],
    }
    with connect(host.daemon) as client:
        client.create("wide", 4)
    transactions.write(host.create_producer(), "wide", [b"v"] * 4, commit=True, partitions=4)
    wait_for_markers(host)
    commit(host.address, "g", {"in": 50})
    host.cut()
    host.lose(*directories[lost])
    assert advised in host.follow_advice(*flags.split())
    assert host.daemon.stop() == 0
    host.start()
    assert transactions.values(host.address, "wide", partitions=4) == [b"v"] * 4
    assert transactions.committed_offset(host.address, "in", "g") == 50
    assert host.daemon.status()["problems"] == []


def test_commands_after_the_loss_of_all_directories_lead_to_the_recovery(tmp_path, capsys):
    remote = f"file:{tmp_path / 'bucket'}"
    with running(tmp_path / "data", remote) as lost:
        daemon_ops.fill(lost, "orders", 1)
        daemon_ops.copy(lost, roll=True)
    for name in ("data", "data.tierd"):
        shutil.rmtree(tmp_path / name)
    assert "--recover" in daemon_ops.expect_startup_refused(Daemon(lost.data, remote))

    location = *lost.location_args, f"--set=remote.url={remote}"
    status = " ".join(tierd(capsys, "status", *location).out.split())
    assert "Recovery point: unknown" in status
    assert "holds an archive, but the data directory is empty" in status
    advice = doctor(capsys, *location).text("archive")
    assert "--recover" in advice
    assert "-> if this is another installation's archive, correct remote.url" in advice

    with running(lost.data, remote, "--recover", "--take-over") as recovered:
        assert "later starts need no --recover or --lost" in recovered.log.read_text()
