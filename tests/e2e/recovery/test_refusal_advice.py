"""A start that is refused after a loss prints a command that works."""

import pytest

from e2e.disks import connect
from kit.clients import transactions
from kit.harnesses.kafka_metadata import commit
from kit.harnesses.recovery_host import wait_for_markers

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
