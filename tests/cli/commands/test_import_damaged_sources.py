"""`tierd import` of damaged and unusual directories, repeated imports, and topics without ids."""

import json
import os
from functools import partial

import pytest

from kit.builders.kafka_log_dirs import (
    ImportHarness,
    expected,
    remove_segment,
    rename_segment,
    v0,
    v1_gzip,
    v2,
    write_partition,
    write_segment,
)
from kit.harnesses.daemon_ops import bases, head
from kit.servers.archive_daemon import tree
from tierd.reader.catalog.catalog import Catalog
from tierd.remote.errors import AccessRefused
from tierd.remote.store import DeleteOutcome
from tierd.remote.stores.file.store import FileStore
from tierd.storage.format.batch import ControlType, encode_control_batch
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.indexes import parse_txn_index

ALL = {"t-0": expected(range(30))}
BOUNDS = [0, 10, 20, 30]
MIDDLE = f"{10:020}.log"


@pytest.fixture
def importing(capsys, tmp_path):
    return ImportHarness(capsys, tmp_path)


def reasons(document, key="left"):
    return " | ".join(row["reason"] for row in document[key])


def truncate_at_batch(directory):
    os.truncate(directory / MIDDLE, sum(len(v2([n])) for n in range(10, 14)))


def truncate_in_batch(directory):
    os.truncate(directory / MIDDLE, sum(len(v2([n])) for n in range(10, 14)) + 30)


def flip_bit(directory):
    raw = bytearray((directory / MIDDLE).read_bytes())
    raw[sum(len(v2([n])) for n in range(10, 15)) - 2] ^= 1
    (directory / MIDDLE).write_bytes(raw)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("damage", "lost"),
    [
        (truncate_at_batch, "14 to 19"),
        (truncate_in_batch, "14 to 19"),
        (flip_bit, "14 to 19"),
        (lambda directory: (directory / MIDDLE).unlink(), "10 to 19"),
        (lambda directory: os.truncate(directory / MIDDLE, 0), "10 to 19"),
    ],
)
def test_loss_is_reported_and_a_later_import_fills_it(importing, damage, lost):
    damage(write_partition(importing.source, "t-0", BOUNDS))
    before = tree(importing.source)
    for options in (["--dry-run"], [], []):
        code, document = importing.run("--active", *options)
        assert code == 1
        assert f"offsets {lost} are missing from the source" in reasons(document)
    assert tree(importing.source) == before
    assert bases(importing.bucket, "t")[-1] == 20
    assert importing.verify().code == 1

    write_partition(importing.source, "t-0", [20, 30])
    code, document = importing.run("--active")
    assert (code, f"offsets {lost} are missing from the bucket" in reasons(document)) == (1, True)

    write_partition(importing.source, "t-0", [0, 15, 30])
    assert importing.run("--active")[0] == 0
    assert (importing.restored(), importing.verify().code) == (ALL, 0)


def test_damage_is_ignored_where_the_archive_has_the_records(importing):
    directory = write_partition(importing.source, "t-0", BOUNDS)
    assert importing.run("--active")[0] == 0
    truncate_at_batch(directory)
    code, document = importing.run("--active")
    assert (code, document["segments"]) == (0, 0)


def test_lost_end_of_the_active_segment_is_reported(importing):
    directory = write_partition(importing.source, "t-0", BOUNDS)
    write_segment(directory, 20, range(20, 25))
    (importing.source / "recovery-point-offset-checkpoint").write_text("0\n1\nt 0 30\n")
    code, document = importing.run("--active")
    assert (code, "offsets 25 to 29 are missing" in reasons(document)) == (1, True)


def test_loss_after_the_last_imported_record_is_recorded_until_it_is_filled(importing):
    truncate_at_batch(write_partition(importing.source, "t-0", BOUNDS))
    assert (importing.run()[0], head(importing.bucket, "t")["lost"]) == (1, [[14, 20]])
    assert importing.verify().code == 1
    write_partition(importing.source, "t-0", BOUNDS)
    assert (importing.run()[0], head(importing.bucket, "t").get("lost", []), importing.verify().code) == (0, [], 0)


def test_unexplained_hole_is_an_error_only_with_the_delete_policy(importing):
    remove_segment(write_partition(importing.source, "t-0", BOUNDS), 10)
    code, document = importing.run("--dry-run")
    assert (code, "offsets 10 to 19" in reasons(document, "warnings")) == (0, True)
    code, document = importing.run("--active", "--set", "topics.t.cleanup.policy=delete")
    assert (code, "offsets 10 to 19 are missing" in reasons(document)) == (1, True)
    (topic_file,) = importing.bucket.glob("tierd/topics/t-*.json")
    assert json.loads(topic_file.read_bytes())["config"] == {"cleanup.policy": "delete"}


def test_compacted_topic_is_imported_once_and_keeps_its_policy(importing):
    directory = write_partition(importing.source, "t-0", BOUNDS)
    write_segment(directory, 0, [2, 7])
    write_segment(directory, 10, [])
    code, document = importing.run("--active", "--set", "topics.t.cleanup.policy=compact")
    assert (code, document["warnings"]) == (0, [])
    code, document = importing.run("--active")
    assert (code, document["segments"]) == (0, 0)
    assert importing.restored() == {"t-0": expected([2, 7, *range(20, 30)])}
    (topic_file,) = importing.bucket.glob("tierd/topics/t-*.json")
    assert json.loads(topic_file.read_bytes())["config"] == {"cleanup.policy": "compact"}


@pytest.mark.parametrize("encode", [v2, v1_gzip, v0])
def test_import_continues_from_a_replica_with_other_boundaries(importing, encode):
    write_partition(importing.source, "t-0", BOUNDS, encode, per_batch=5)
    (importing.source / ".kafka_cleanshutdown").unlink()
    assert importing.run()[0] == 3
    write_partition(importing.source, "t-0", [0, 15, 30, 45, 50], encode, per_batch=5)
    planned, done = importing.run("--dry-run"), importing.run()
    assert [(code, document["segments"]) for code, document in (planned, done)] == [(0, 3), (0, 3)]
    assert planned[1]["bytes"] == done[1]["bytes"]
    assert bases(importing.bucket, "t") == [0, 10, 20, 30, 45]
    assert (importing.restored(), importing.verify().code) == ({"t-0": expected(range(50))}, 0)


def import_without_middle_segment(importing):
    """The first archived segment then claims offsets 0 to 19 and has 0 to 9, as tierd 0.1.0 left it for a `.swap`."""
    remove_segment(write_partition(importing.source, "t-0", BOUNDS), 10)
    assert importing.run("--active")[0] == 0
    assert bases(importing.bucket, "t") == [0, 20]


@pytest.mark.parametrize("bounds", [BOUNDS, [0, 15, 30], [10, 20, 30]])
def test_segment_is_replaced_when_the_source_has_more_of_its_records(importing, bounds):
    import_without_middle_segment(importing)
    write_partition(importing.source, "t-0", bounds)
    code, document = importing.run("--active")
    assert (code, document["segments"], document["replaced"]) == (0, 1, 1)
    assert bases(importing.bucket, "t", ".log") == [0, 20]
    assert (importing.restored(), importing.verify().code) == (ALL, 0)
    assert importing.run("--active")[1]["segments"] == 0


def test_compressed_segment_is_replaced(importing):
    importing.run = partial(importing.run, "--set", "remote.compression=zstd")
    import_without_middle_segment(importing)
    write_partition(importing.source, "t-0", [10, 20, 30])
    assert importing.run("--active")[1]["replaced"] == 1
    assert importing.restored() == ALL


def test_segment_is_not_replaced_by_different_records(importing):
    import_without_middle_segment(importing)
    write_partition(importing.source, "t-0", BOUNDS, partial(v2, content="other"))
    code, document = importing.run("--active")
    assert (code, "different records at offset 0" in reasons(document)) == (1, True)
    assert importing.restored() == {"t-0": expected([*range(10), *range(20, 30)])}


def test_replacement_survives_a_kill_before_the_old_segment_is_retired(importing, monkeypatch):
    import_without_middle_segment(importing)
    write_partition(importing.source, "t-0", BOUNDS)
    with monkeypatch.context() as patch:
        patch.setattr(Catalog, "mark_delete_started", lambda *_, **__: None)
        patch.setattr(Catalog, "dirty_heads", lambda _: [])
        importing.run("--active")
    assert bases(importing.bucket, "t") == [0, 0, 20]
    assert importing.run("--active")[0] == 0
    assert (bases(importing.bucket, "t"), importing.restored()) == ([0, 20], ALL)


def test_refused_delete_is_not_a_failure(importing, monkeypatch):
    import_without_middle_segment(importing)
    write_partition(importing.source, "t-0", BOUNDS)
    monkeypatch.setattr(FileStore, "delete", lambda _, keys: [DeleteOutcome(key=key, refused="locked") for key in keys])
    code, document = importing.run("--active")
    assert (code, "locked" in document["undeleted"]) == (0, True)
    assert (bases(importing.bucket, "t"), importing.restored()) == ([0, 0, 20], ALL)


def test_older_segments_lower_the_log_start(importing):
    write_partition(importing.source, "t-0", [10, 20, 30])
    assert importing.run("--active")[0] == 0
    assert head(importing.bucket, "t")["log_start"] == 10
    rename_segment(write_partition(importing.source, "t-0", BOUNDS), 0, new=".swap")
    assert importing.run("--active")[0] == 0
    assert (importing.restored(), importing.verify().code) == (ALL, 0)


def test_records_removed_with_delete_records_do_not_return(importing):
    write_partition(importing.source, "t-0", BOUNDS)
    (importing.source / "log-start-offset-checkpoint").write_text("0\n1\nt 0 13\n")
    assert importing.run("--active")[0] == 0
    (importing.source / "log-start-offset-checkpoint").unlink()
    code, document = importing.run("--active")
    assert (code, document["segments"], head(importing.bucket, "t")["log_start"]) == (0, 0, 13)
    assert "offsets 0 to 12 are not imported" in reasons(document, "warnings")


def test_import_without_uploads_leaves_a_log_start_at_which_a_batch_begins(importing):
    write_partition(importing.source, "t-0", [10, 20], per_batch=5)
    (importing.source / "log-start-offset-checkpoint").write_text("0\n1\nt 0 13\n")
    (marker := importing.source / ".kafka_cleanshutdown").unlink()
    assert (importing.run()[0], head(importing.bucket, "t")["log_start"]) == (3, 10)
    marker.touch()
    assert (importing.run("--active")[0], head(importing.bucket, "t")["log_start"]) == (0, 13)


def test_segment_that_the_bucket_lost_is_uploaded_again(importing):
    write_partition(importing.source, "t-0", BOUNDS)
    assert importing.run("--active")[0] == 0
    next(importing.bucket.glob(f"t-*/0/{10:020}*.log")).unlink()
    write_partition(importing.source, "t-0", [0, 15, 30])
    assert importing.run("--active")[0] == 0
    assert (importing.restored(), importing.verify().code) == (ALL, 0)


def aborted_transaction(offsets):
    """Offsets 12 to 16 are a transaction, and its abort marker is at 17."""
    (offset,) = offsets
    if offset == 17:
        return encode_control_batch(
            17, ControlType.ABORT, producer_id=7, producer_epoch=0, timestamp_ms=1_700_000_017_000, coordinator_epoch=0
        )
    fields = {"producer_id": 7, "producer_epoch": 0, "base_sequence": offset - 12, "attributes": TRANSACTIONAL}
    return v2(offsets, **(fields if 12 <= offset < 17 else {}))


def test_transaction_whose_end_is_lost_is_not_archived(importing):
    directory = write_partition(importing.source, "t-0", BOUNDS, aborted_transaction)
    os.truncate(directory / MIDDLE, sum(len(aborted_transaction([n])) for n in range(10, 14)))
    code, document = importing.run("--active")
    assert (code, "producer 7 is open at offset 12" in reasons(document)) == (1, True)
    assert bases(importing.bucket, "t") == [0]


def test_merged_segment_records_its_aborted_transactions(importing):
    import_without_middle_segment(importing)
    write_partition(importing.source, "t-0", [0, 15, 30], aborted_transaction)
    assert importing.run("--active")[0] == 0
    assert importing.restored() == {"t-0": expected(n for n in range(30) if n != 17)}
    (index,) = (importing.root / "restored" / "t-0").glob("*.txnindex")
    assert [(entry.first_offset, entry.marker_offset) for entry in parse_txn_index(index.read_bytes())] == [(12, 17)]


def test_unknown_format_is_refused(importing):
    directory = write_partition(importing.source, "t-0", BOUNDS)
    raw = bytearray((directory / MIDDLE).read_bytes())
    raw[16] = 3
    (directory / MIDDLE).write_bytes(raw)
    for options in (["--dry-run"], []):
        code, document = importing.run("--active", *options)
        assert (code, "unknown message format v3" in reasons(document)) == (1, True)
    assert bases(importing.bucket, "t") == [0]


@pytest.mark.parametrize("refused", [".log", "/0.json", "tierd/topics/"])
def test_refused_write_fails_with_the_servers_error(importing, monkeypatch, refused):
    write_partition(importing.source, "t-0", BOUNDS)
    put = FileStore.put

    def refusing_put(store, key, *arguments, **options):
        if refused in key:
            raise AccessRefused("AccessDenied: \x1b[2Jpolicy 17")
        return put(store, key, *arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(FileStore, "put", refusing_put)
        code, document = importing.run("--active")
    assert (code, "policy 17" in document["detail"]) == (5, True)
    assert importing.run("--active")[0] == 0
    assert importing.restored() == ALL


def topic_ids(importing):
    return {path.name for path in importing.bucket.glob("t-*")}


def test_assigned_id_is_shared_by_partitions_and_runs_and_survives_an_upgrade(importing):
    for name in ("t-0", "t-1"):
        write_partition(importing.source, name, [0, 10, 20], with_id=False)
    before = tree(importing.source)
    assert importing.run()[0] == 0
    assert tree(importing.source) == before
    assigned = topic_ids(importing)
    for bounds, with_id in (([0, 15, 25, 30], False), (BOUNDS, True)):
        for name in ("t-0", "t-1"):
            write_partition(importing.source, name, bounds, with_id=with_id)
        options = ["--active"] if with_id else []
        planned, (code, done) = importing.run("--dry-run", *options)[1], importing.run(*options)
        assert (code, done["bytes"], done["warnings"]) == (0, planned["bytes"], [])
    assert (len(assigned), topic_ids(importing)) == (1, assigned)
    assert importing.restored() == {name: expected(range(30)) for name in ("t-0", "t-1")}


def test_recreated_topic_gets_a_new_id_and_a_warning(importing):
    write_partition(importing.source, "t-0", BOUNDS, with_id=False)
    assert importing.run()[0] == 0
    write_partition(importing.source, "t-0", [0, 10, 20, 30, 40], partial(v2, content="other"), with_id=False)
    code, document = importing.run()
    assert (code, document["segments"], len(topic_ids(importing))) == (0, 4, 2)
    assert "under a new id" in reasons(document, "warnings")


def test_only_copy_in_a_future_directory_is_mentioned(importing):
    write_partition(importing.source, "t-0", BOUNDS)
    write_partition(importing.source, "t-1", BOUNDS).rename(importing.source / f"t-1.{'a' * 32}-future")
    code, document = importing.run("--dry-run")
    assert (code, "rename it to t-1" in reasons(document, "warnings")) == (0, True)
