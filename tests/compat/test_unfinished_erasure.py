"""A daemon completes the erasures in a release's journal, and erases nothing else."""

import json

import pytest

from compat.installation import read_archive, read_records
from kit.checkers.compressed_objects import expand
from kit.harnesses.daemon_ops import bases, head, until

pytestmark = pytest.mark.e2e


def find_files_with(installation, records):
    """Return the files that contain the value of any of *records*. These fixtures have no transformed segments."""
    values = [value.encode() for _, value in records]
    files = (path for path in installation.root.glob("*/**/*") if path.is_file())
    return [path for path in files if any(value in expand(path.read_bytes()) for value in values)]


@pytest.mark.parametrize(("mode", "is_in_head"), [("erasure-journaled", False), ("erasure-halfway", True)])
def test_erasure_is_completed_and_keeps_later_records(installation, is_in_head):
    written, erased_to = installation.ledger["written"], installation.ledger["erased_to"]
    erased = written["erased"][:erased_to]
    kept = written | {"erased": written["erased"][erased_to:]}
    journal, bucket = installation.root / "state" / "erasures.json", installation.root / "bucket"
    (erasure,) = json.loads(journal.read_text())["erasures"]
    assert [partition["stop"] for partition in erasure["partitions"]] == [erased_to]
    assert (head(bucket, "erased").get("erased_to") == erased_to) == is_in_head
    assert any(path.is_relative_to(bucket) for path in find_files_with(installation, erased))
    assert kept["erased"]

    with installation.serve() as daemon:
        until("the erasure is complete", lambda: not journal.exists())
        assert read_records(daemon.address, kept) == kept
        installation.json("copy", "--wait", "--roll")
    assert find_files_with(installation, erased) == []
    assert (head(bucket, "erased")["erased_to"], min(bases(bucket, "erased", kind=""))) == (erased_to, erased_to)
    assert read_archive(installation, kept, include_deleted=True) == kept
