"""import, verify and restore agree about missing records, wherever in a partition they are."""

import json
import os
import shutil
import struct

import pytest

from kit.builders import legacy
from kit.builders.kafka_log_dirs import ImportHarness, expected, v0, v2, write_partition, write_segment
from kit.harnesses.cli import tierd
from tierd.remote.stores.file.store import FileStore

BOUNDS = [0, 10, 20, 30]


@pytest.fixture
def importing(capsys, tmp_path):
    return ImportHarness(capsys, tmp_path)


def checkpoint(importing, name, *lines):
    (importing.source / f"{name}-checkpoint").write_text("".join(f"{line}\n" for line in (0, len(lines), *lines)))


def restore(importing, *options):
    words = ("restore", "--remote", importing.remote, "--to", importing.root / "to", "--json", *options)
    result = tierd(importing.capsys, *words)
    (partition,) = json.loads(result.out)["partitions"]
    return result.code, partition


def verify_with_state(importing):
    result = tierd(
        importing.capsys, "verify", "--state", importing.state, f"--set=remote.url={importing.remote}", "--json"
    )
    ranges = [checked for row in json.loads(result.out)["partitions"] for checked in row["ranges"]]
    return result.code, [(checked["start"], checked["stop"]) for checked in ranges if checked["verdict"] == "FAILURE"]


def test_restore_reports_a_loss_after_the_last_record(importing):
    write_segment(write_partition(importing.source, "t-0", BOUNDS), 20, range(20, 25))
    checkpoint(importing, "recovery-point-offset", "t 0 30")
    assert importing.run("--active")[0] == 1
    assert restore(importing, "--dry-run")[1]["missing"] == [[25, 30]]
    code, partition = restore(importing)
    assert (code, [(lost["start"], lost["stop"]) for lost in partition["lost"]]) == (1, [(25, 30)])


@pytest.mark.parametrize(("bases", "lost"), [((0,), "0 to 9"), ((0, 10), "0 to 19"), ((0, 10, 20), "0 to 29")])
def test_import_reports_leading_segments_that_have_only_indexes(importing, bases, lost):
    directory = write_partition(importing.source, "t-0", BOUNDS)
    checkpoint(importing, "recovery-point-offset", "t 0 30")
    for base in bases:
        (directory / f"{base:020}.log").unlink()
    code, document = importing.run("--active")
    assert (code, f"offsets {lost} are missing from the source" in document["left"][0]["reason"]) == (1, True)
    assert importing.verify().code == 1


def test_indexes_below_the_log_start_offset_are_no_loss(importing):
    (write_partition(importing.source, "t-0", BOUNDS) / f"{0:020}.log").unlink()
    checkpoint(importing, "log-start-offset", "t 0 10")
    assert (importing.run("--active")[0], importing.restored()) == (0, {"t-0": expected(range(10, 30))})


def test_offset_index_alone_proves_that_a_v0_segment_existed(importing):
    directory = write_partition(importing.source, "t-0", BOUNDS, v0)
    (directory / f"{10:020}.log").unlink()
    (directory / f"{10:020}.index").write_bytes(struct.pack(">ii", 5, 5 * len(v0([10]))))
    code, document = importing.run("--active")
    assert (code, "offsets 10 to 19 are missing" in document["left"][0]["reason"]) == (1, True)


def test_import_warns_of_a_checkpointed_partition_without_a_directory(importing):
    """Kafka 2.8 keeps the entries of deleted topics, so this is no error."""
    write_partition(importing.source, "t-0", BOUNDS)
    checkpoint(importing, "recovery-point-offset", "t 0 30", "t 1 30", "t 2 0")
    code, document = importing.run()
    assert (code, [(row["topic"], row["partition"]) for row in document["warnings"]]) == (0, [("t", 1)])


def test_import_merges_a_replica_that_has_fewer_but_other_records(importing):
    directory = write_partition(importing.source, "t-0", [0, 10, 20])
    write_segment(directory, 0, [0, 1, 2, 3, 4, 5, 9])
    assert importing.run("--active")[0] == 0
    write_segment(directory, 0, range(6, 10))
    assert (importing.run("--active")[0], importing.restored()) == (0, {"t-0": expected(range(20))})


def test_import_fails_if_an_acknowledged_upload_is_not_stored(importing, monkeypatch):
    write_partition(importing.source, "t-0", BOUNDS)
    put = FileStore.put

    def discard_logs(store, key, *arguments, **options):
        info = put(store, key, *arguments, **options)
        store.delete([stored.key for stored in store.list("") if stored.key.endswith(".log")])
        return info

    monkeypatch.setattr(FileStore, "put", discard_logs)
    code, document = importing.run("--active")
    assert (code, "is not intact after its upload" in document["left"][0]["reason"]) == (1, True)


@pytest.mark.parametrize("max_timestamp_ms", [2**63 - 1, legacy.T0_MS * 10**6])
def test_until_ignores_a_max_timestamp_that_no_record_has(importing, max_timestamp_ms):
    write_partition(importing.source, "t-0", BOUNDS, lambda at: legacy.with_max_timestamp(v2(at), max_timestamp_ms))
    for index in importing.source.glob("t-0/*.timeindex"):
        index.unlink()  # rebuilt from the headers, as it was when these batches were accepted
    assert importing.run("--active")[0] == 0
    assert importing.restored("--until", str(legacy.T0_MS + 15_000)) == {"t-0": expected(range(15))}


def test_cut_before_the_first_batch_of_a_compacted_segment_is_no_loss(importing):
    write_segment(write_partition(importing.source, "t-0", BOUNDS), 10, range(17, 20))
    assert importing.run("--active", "--set=topics.t.cleanup.policy=compact")[0] == 0
    assert importing.restored("--until", str(legacy.T0_MS + 15_000)) == {"t-0": expected(range(10))}


@pytest.mark.parametrize(("bases", "failed"), [((0,), (0, 10)), ((20,), (20, 30)), ((0, 10, 20), (0, 30))])
def test_verify_compares_the_bucket_with_the_catalog_when_the_head_is_gone_too(importing, bases, failed):
    write_partition(importing.source, "t-0", BOUNDS)
    assert (importing.run("--active")[0], verify_with_state(importing)) == (0, (0, []))
    shutil.rmtree(importing.bucket / "tierd" / "partitions")
    for path in (path for base in bases for path in importing.bucket.glob(f"t-*/0/{base:020}-*")):
        path.unlink()
    assert verify_with_state(importing) == (1, [failed])


def test_verify_warns_about_a_missing_head(importing):
    write_partition(importing.source, "t-0", BOUNDS)
    importing.run("--active")
    shutil.rmtree(importing.bucket / "tierd" / "partitions")
    report = json.loads(importing.verify("--json").out)
    assert (report["verdict"], ["0.json is missing" in line for line in report["warnings"]]) == ("WARNING", [True])


@pytest.mark.parametrize("length", [213, 218, 227])
def test_plain_copy_of_an_s3_bucket_with_a_long_topic_name_is_readable(importing, length):
    name = f"{'t' * length}-0"
    write_partition(importing.source, name, BOUNDS)
    importing.run("--active")
    for path in [path for path in importing.bucket.rglob("*") if path.is_file() and ".tierd-meta" not in path.parts]:
        os.renames(path, str(path).replace("~/", ""))
    shutil.rmtree(importing.bucket / ".tierd-meta")
    assert importing.restored() == {name: expected(range(30))}
    assert json.loads(importing.verify("--json").out)["verdict"] == "OK"
