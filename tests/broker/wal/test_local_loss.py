"""A running broker loses a segment before its upload, so the WAL has the last copy of its records."""

import os

import pytest

from broker.wal.test_wal_writing import Host
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from tierd.base.errors import UsageError
from tierd.broker.monitoring.problems import collect_stored_offsets
from tierd.broker.partitions.log_startup import list_logged_gaps
from tierd.daemon.control.table import create_handlers
from tierd.status.stored_problems import find_stored_problems

pytestmark = pytest.mark.e2e

ADVICE = "restart tierd to recover them from the write-ahead log"


@pytest.fixture
def host(tmp_path):
    host = Host(tmp_path)
    yield host
    host.boot.end()


def run_command(host, command, **request):
    handlers = create_handlers(host.broker, host.boot.tierer, host.machine.state, host.boot.erase)
    return host.boot.run(handlers[command](request, lambda _: None)).result


def add_segment(host, partition, batches=2):
    """Return the file of the closed segment."""
    host.append(partition, batches)
    path = max(partition.log.directory.glob("*.log"))
    host.boot.run(host.broker.housekeeping.roll({partition.id}))
    return path


def read_log(directory):
    return b"".join(path.read_bytes() for path in sorted(directory.glob("*.log")))


def restore(capsys, host, partition, to):
    done = tierd(capsys, "restore", "--remote", host.bucket.url, "--to", to, "--topic", partition.name.topic)
    return done.code, read_log(to / str(partition))


def restart(host):
    host.boot.end(clean=True)
    host.start()


def flip_last_byte(path):
    path.write_bytes(path.read_bytes()[:-1] + b"\xff")


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(os.unlink, id="missing"),
        pytest.param(lambda path: os.truncate(path, 400), id="truncated", marks=pytest.mark.full),
        pytest.param(flip_last_byte, id="corrupt", marks=pytest.mark.full),
    ],
)
def test_records_survive_uploads_and_logging_again_until_a_restart_recovers_them(host, capsys, tmp_path, damage):
    (partition,) = host.create(tierd_copy_lag_ms=10**12)
    topic = host.broker.partitions.topic(partition.name.topic)
    paths = [add_segment(host, partition) for _ in range(3)]
    host.cut()
    host.append(partition)
    records = read_log(partition.log.directory)
    damage(paths[1])
    host.boot.call(lambda: host.wal.log_again([partition.id]))
    host.boot.run(host.wal.sync())
    if damage is flip_last_byte:  # it blocks the uploads without a gap, until the operator removes the file
        paths[1].unlink()
    host.boot.run(host.broker.file_monitor.check_all())
    host.boot.run(host.broker.topics.reconfigure(topic, {}))
    until("the first segment is uploaded", lambda: bool(partition.copied_to))
    host.cut()
    assert restore(capsys, host, partition, tmp_path / "before") == (0, records)

    (problem,) = find_stored_problems(collect_stored_offsets(partition))
    (gap,) = run_command(host, "gaps")
    assert ADVICE in problem.detail
    assert ADVICE in gap["why"]
    for number in (0, None):
        with pytest.raises(UsageError, match=ADVICE):
            run_command(host, "accept_gap", **gap | {"partition": number, "start": None, "stop": None})

    restart(host)
    partition = host.broker.partitions.by_id(partition.id)
    assert (partition.log.gaps, partition.log.local_start, partition.copied_to) == ((), 8, 14)
    assert not run_command(host, "gaps")
    assert restore(capsys, host, partition, tmp_path / "after") == (0, records)


@pytest.mark.full
def test_partly_logged_gap_does_not_stop_the_wal(host, capsys, tmp_path):
    (partition,) = host.create(tierd_copy_lag_ms=10**12)
    add_segment(host, partition)
    host.append(partition)
    host.cut()
    records = read_log(partition.log.directory)
    add_segment(host, partition, 1).unlink()
    host.boot.run(host.broker.file_monitor.check_all())
    records += add_segment(host, partition).read_bytes()
    host.cut()
    assert host.find_row(partition).logged_end == 12
    restart(host)
    assert not host.broker.partitions.by_id(partition.id).log.gaps
    assert [(gap["start"], gap["stop"]) for gap in run_command(host, "gaps")] == [(6, 8)]
    assert restore(capsys, host, partition, tmp_path / "restored") == (1, records)


@pytest.mark.full
def test_mirror_keeps_a_gap_for_the_wal_if_its_source_has_deleted_the_records(host):
    (partition,) = host.create(tierd_copy_lag_ms=10**12)
    paths = [add_segment(host, partition) for _ in range(3)]
    host.cut()
    host.boot.call(partition.log.mark_mirrored)
    paths[1].unlink()
    host.boot.run(host.broker.file_monitor.check_all())
    logs = host.broker.components.mirrored_logs
    assert logs.needs_refetch(partition, 0)
    assert not host.boot.run(logs.refetch(partition, source_start=6))
    assert list_logged_gaps(partition) == ((4, 8),)
    assert not logs.needs_refetch(partition, 6)
