"""Commands continue the key index, exports, replay, restore, verification and import that a release began."""

import json

import pyarrow.parquet
import pytest

from compat.installation import (
    EXPORT_JSONL,
    EXPORT_PARQUET,
    GROUP,
    IMPORT,
    INDEX,
    REPLAY,
    RESTORE,
    VERIFY,
    corrupted,
    read_records,
)
from kit.clients import transactions
from kit.servers.daemon import ANONYMOUS, running

pytestmark = [pytest.mark.e2e, pytest.mark.parametrize("mode", ["tools"])]


@pytest.fixture
def records(expected, mode):
    """The six segments of the topic `keyed` have ten each. The release's commands have seen all but the last."""
    return expected[mode]["records"]


def test_key_index_answers_and_is_extended(installation, records):
    segments = sorted(installation.root.glob("bucket/keyed-*/0/*.log"))
    with corrupted([segments[1], segments[3], segments[4]]):  # a read fails unless the index excludes them
        for offset, value in (records[5], records[25], records[55]):  # plain, encrypted, and not indexed
            found = installation.run_checked(f"cat keyed --key {value.split()[0]} REMOTE")
            assert [found["offset"], found["value"]] == [offset, value]
    report = installation.run_checked(f"{INDEX} --check")
    assert (report["segments"], report["keys"]) == (1, len(records))


def test_exports_add_only_the_new_records(installation, records):
    for command in (EXPORT_JSONL, EXPORT_PARQUET):
        assert installation.run_checked(command)["records"] == 10
    progress = installation.root / "progress"
    lines = [json.loads(line) for path in progress.glob("jsonl/*.jsonl") for line in path.read_text().splitlines()]
    for rows in (lines, pyarrow.parquet.read_table(progress / "parquet").to_pylist()):
        assert sorted([row["offset"], row["value"]] for row in rows) == records


def test_replay_adds_only_the_new_records_and_moves_the_group(installation, records):
    with installation.serve() as daemon:
        assert installation.run_checked(REPLAY, daemon.address)["records"] == 10
        copied = read_records(daemon.address, ["copy"])["copy"]
        assert [value for _, value in copied] == [value for _, value in records]
        assert transactions.committed_offset(daemon.address, "copy", GROUP) == copied[55][0]


def test_restore_completes_with_the_same_topic_id(installation, records):
    restored = installation.root / "progress" / "restored"
    metadata = (restored / "keyed-0" / "partition.metadata").read_text()
    installation.run_checked(RESTORE)
    assert (restored / "keyed-0" / "partition.metadata").read_text() == metadata
    with running(restored, None, ANONYMOUS) as daemon:
        assert read_records(daemon.address, ["keyed"]) == {"keyed": records[:40]}


def test_verification_resumes_after_the_segment_that_it_has_checked(installation):
    with corrupted([min(installation.root.glob("bucket/copy-*/0/*.log"))]):
        report = installation.run_checked(VERIFY)
        assert (report["verdict"], report["complete"]) == ("OK", True)
        installation.run_checked(f"{VERIFY} --anew", code=1)


def test_import_recognizes_a_topic_to_which_it_has_assigned_an_id(installation):
    objects = installation.root / "progress" / "imported"
    before = set(objects.glob("keyed-*/0/*"))
    installation.run_checked(IMPORT)
    assert set(objects.glob("keyed-*/0/*")) == before != set()
