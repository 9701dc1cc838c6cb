"""What `tierd status` says after `serve --recover` about the records that had not reached the bucket."""

from contextlib import ExitStack

import pytest

from broker.client import batch
from e2e.disks import connect
from e2e.test_wal_recovery import RECOVER, WAL, Site
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.daemon import WITHOUT_WAL
from tierd.base.clock import format_utc
from tierd.reader.wal.tail import read_wal_tail

pytestmark = pytest.mark.e2e


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


def read_note(capsys, daemon):
    result = tierd(capsys, "status", "--check", *daemon.location_args)
    assert (result.code, result.out.split(":")[0]) == (0, "OK")
    notes = " ".join(result.out.split()).split("note: ")
    (note,) = (note.strip() for note in notes if note.startswith("recovered from the bucket"))
    return note


def test_note_has_the_time_of_the_last_wal_object_and_survives_a_restart(site, capsys):
    old = site.start_owner()
    with connect(old) as client:
        client.create("safe", tierd_acks_durability="bucket")
        client.create("local", remote_storage_enable="false")
        assert client.produce("safe", batch(1), timeout=60_000).error_code == 0
    site.write(old)
    old.kill()
    cut_ms = read_wal_tail(site.bucket, ()).cut_ms
    new = site.start("new", *WAL, *RECOVER)
    note = read_note(capsys, new)
    assert f"the logs returned to {format_utc(cut_ms)}" in note
    assert "Later records of t, if there were any, are lost" in note
    assert "records of local" in note
    assert "safe" not in note
    assert new.stop() == 0
    assert read_note(capsys, site.start("new", *WAL)) == note


def test_note_without_a_wal_names_the_last_upload(site, capsys):
    old = site.start("old", WITHOUT_WAL)
    daemon_ops.create(old, "t")
    with connect(old) as client:
        client.produce("t", batch(10))
        daemon_ops.copy(old, roll=True)
        client.produce("t", batch(10))
    old.kill()
    note = read_note(capsys, site.start("new", *WAL, *RECOVER))
    assert "returned to the end of its last uploaded segment, at 20" in note
    assert "Later records of t, if there were any, are lost" in note
