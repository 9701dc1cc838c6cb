"""An import records that Kafka's metadata log has ACLs or SCRAM users, so that no daemon serves it anonymously."""

import pytest

from e2e.test_closed_listeners import BareArchive, start_once
from kit.builders.kafka_log_dirs import ImportHarness, write_partition
from kit.harnesses.cli import tierd
from kit.servers.daemon import Daemon
from tierd.api import open_archive
from tierd.config.validation import Protection
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record
from tierd.tiering.snapshots.kafka_series import read_protection

pytestmark = pytest.mark.e2e

ACL, SCRAM_USER, TOPIC = b"\x01\x12\x00", b"\x01\x0b\x00", b"\x01\x02\x00"
"""The start of a metadata record: frame version, type and version."""
LOG, SNAPSHOT = f"{0:020}.log", f"{5:020}-{1:010}.checkpoint"


def run_import(harness, files):
    """*files* has one record's value for each file of the metadata log."""
    write_partition(harness.source, "t-0", [0, 10, 20])
    (harness.source / ".kafka_cleanshutdown").touch()
    (folder := harness.source / "__cluster_metadata-0").mkdir(exist_ok=True)
    for path in folder.iterdir():
        path.unlink()
    for name, value in files.items():
        (folder / name).write_bytes(encode_batch([Record(0, 1, None, value)]) + b"torn")
    assert harness.run()[0] == 0
    with open_archive(harness.remote) as archive:
        return read_protection(archive.reader.inventory.bucket, includes_owner=True)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({LOG: TOPIC}, Protection()),
        ({LOG: ACL}, Protection(source_has_acls=True)),
        ({LOG: TOPIC, SNAPSHOT: SCRAM_USER}, Protection(source_needs_login=True)),
    ],
)
def test_import_records_the_protection_and_a_later_one_keeps_it(capsys, tmp_path, files, expected):
    harness = ImportHarness(capsys, tmp_path)
    assert (run_import(harness, files), run_import(harness, {})) == (expected, expected)
    assert harness.verify().code == 0


def test_import_with_acls_is_not_served_anonymously(capsys, tmp_path):
    harness = ImportHarness(capsys, tmp_path)
    run_import(harness, {LOG: ACL})
    restored = tierd(capsys, "restore", "--remote", harness.remote, "--to", tmp_path / "restored")
    assert (restored.code, "an import does not archive them" in restored.out) == (0, True), restored
    for daemon in (
        BareArchive(tmp_path / "archive", harness.remote, tmp_path / "archive-state"),
        Daemon(tmp_path / "restored"),
        Daemon(tmp_path / "recovered", harness.remote, extra=("--recover", "--take-over")),
    ):
        has_listener, (detail,) = start_once(daemon)
        assert (has_listener, "the source of the records has ACLs" in detail) == (False, True)
