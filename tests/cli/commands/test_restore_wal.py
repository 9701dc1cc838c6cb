"""`tierd restore` includes the write-ahead log."""

import json
import stat
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from kit.fakes.clock import FakeClock
from kit.fakes.versioned_memory_store import VersionedMemoryStore
from kit.harnesses.bucket import in_folder
from kit.harnesses.cli import tierd
from kit.harnesses.wal_recovery import WalArchive
from kit.servers.archive_daemon import tree
from tierd.base.errors import DiskFull
from tierd.cli.commands import restore as command
from tierd.reader.wal import view, view_scope
from tierd.recovery.restore.restorer import Restorer
from tierd.remote.errors import AccessRefused
from tierd.remote.format import head_pages
from tierd.remote.format.node_reports import NODE, NodeReport, WalCoverage, WalPoint, group_wal_points
from tierd.remote.format.segment.keyring import load_key_ring
from tierd.remote.object_keys import Keys, Series
from tierd.remote.stores.as_of.store import AsOfStore
from tierd.remote.stores.factory import Bucket
from tierd.storage.fs.temporary_directories import open_scratch_directory


@pytest.fixture
def wal(tmp_path):
    """The first partition has a segment, and the second has no head."""
    archive = WalArchive(in_folder(tmp_path / "bucket").bucket)
    archive.fill()
    archive.roll(archive.logs[0])
    archive.fill()
    return archive


@pytest.fixture
def to(tmp_path):
    return tmp_path / "restored"


@pytest.fixture
def restore(capsys, wal, to):
    def run(*words, code=0):
        done = tierd(capsys, "restore", "--remote", wal.bucket.url, "--to", to, "--json", *words)
        assert done.code == code, done
        assert not list(to.glob(".tierd-scratch-*"))
        return json.loads(done.out)

    return run


@pytest.fixture
def before(monkeypatch):
    def patch(owner, name, action, times=1):
        """Run *action* before the next calls of a function."""
        original, pending = getattr(owner, name), [action] * times

        def call(*arguments, **named):
            with monkeypatch.context() as inner:
                inner.setattr(owner, name, original)
                if pending:
                    pending.pop()()
            return original(*arguments, **named)

        monkeypatch.setattr(owner, name, call)

    return patch


def interrupt():
    raise DiskFull("interrupted")


def read_logs(to: Path):
    return [b"".join(map(Path.read_bytes, sorted(to.glob(f"t-{number}/*.log")))) for number in range(2)]


def list_ranges(found):
    return [(row["log_start"], row["log_end"]) for row in found["partitions"]]


def test_restores_records_and_groups_without_writing(wal, restore, to, tmp_path, monkeypatch):
    cut_ms = wal.now_ms
    wal.commit(2)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", None)
    everything, bucket = tree(tmp_path), tree(tmp_path / "bucket")
    planned = restore("--dry-run")
    assert tree(tmp_path) == everything
    found = restore()
    assert tree(tmp_path / "bucket") == bucket
    assert read_logs(to) == [log.read() for log in wal.logs]
    assert found["wal"] == planned["wal"]
    assert [(row["start"], row["stop"]) for row in found["wal"]["partitions"]] == [(1, 2), (0, 2)]
    assert found["wal"]["cut_ms"] == found["groups"]["taken_ms"] == found["not_covered"][0]["time_ms"] == cut_ms


def test_until_ends_within_the_wal(wal, restore, to):
    until_ms = wal.now_ms
    wal.fill()
    assert not restore("--until", str(until_ms))["not_covered"]
    assert read_logs(to) == [log.read(0, 2) for log in wal.logs]


@pytest.mark.parametrize("words", [("--topic", "t"), ("--exclude-topic", "o*")])
def test_only_selected_topics_are_converted(wal, restore, words):
    wal.create_topic("other")[0].append(b"x")
    wal.write_object()
    assert {row["topic"] for row in restore(*words)["wal"]["partitions"]} == {"t"}


@pytest.mark.parametrize(("words", "start"), [((), 1), (("--include-deleted",), 0)])
def test_logged_start_offset_applies_to_segments(wal, restore, words, start):
    wal.logs[0].log_start = 1
    wal.write_object()
    assert list_ranges(restore(*words)) == [(start, 2), (0, 2)]


def test_head_of_an_earlier_run_is_extended(wal, restore, to):
    wal.claim()
    wal.fill()
    wal.fill()
    wal.logs[0].log_start = 3
    wal.write_object()
    assert list_ranges(restore()) == [(3, 4), (0, 4)]


@pytest.mark.parametrize("is_last", [False, True])
def test_lost_object_fails_until_it_is_back(wal, restore, to, tmp_path, is_last):
    path = tmp_path / "bucket" / wal.fill()
    (wal.write_record if is_last else wal.fill)()
    moved = path.rename(tmp_path / "moved")
    found = restore(code=1)
    assert [[(lost["start"], lost["stop"]) for lost in row["lost"]] for row in found["partitions"]] == [[(2, 3)]] * 2
    assert "transactions may be incomplete" in found["wal"]["warnings"][0]
    moved.rename(path)
    assert not restore()["wal"]["warnings"]
    assert read_logs(to) == [log.read() for log in wal.logs]


@pytest.mark.parametrize(("name", "is_claimed"), [("restore", True), ("verify", True), ("restore", False)])
def test_denied_listing_fails_if_a_claim_has_a_wal(wal, capsys, to, monkeypatch, name, is_claimed):
    def list_unless_wal(store, prefix, *rest, **options):
        if "tierd/wal" in prefix:
            error = AccessRefused("the policy denies it")
            error.denied = True
            raise error
        return original(store, prefix, *rest, **options)

    if is_claimed:
        wal.claim(writes_wal=True)
    original = type(wal.bucket.store).list
    monkeypatch.setattr(type(wal.bucket.store), "list", list_unless_wal)
    done = tierd(capsys, name, "--remote", wal.bucket.url, *(("--to", to) if name == "restore" else ()))
    assert bool(done.code) == is_claimed, done
    assert not is_claimed or "the policy denies it" in done.out + done.err


def report_recovery_point(wal):
    points = group_wal_points({log.part: WalPoint(wal.now_ms, log.end, "t") for log in wal.logs})
    report = NodeReport(
        node=1,
        host="host",
        tierd="",
        written_ms=wal.now_ms,
        partitions=2,
        waiting_segments=0,
        waiting_bytes=0,
        oldest_waiting_ms=None,
        only_here_bytes=0,
        mirror=True,
        wal=WalCoverage(node=1, written_ms=wal.now_ms, topics=points),
    )
    NODE.put(wal.bucket.store, wal.bucket.keys.node(1), report)


@pytest.mark.parametrize("loss", ["none", "middle", "last", "unnamed"])
def test_consistent_cut_gives_no_guarantee_across_a_lost_range(wal, capsys, to, loss):
    wal.claim(mirror=True)
    for log in wal.logs:
        log.append(b"x", producer=1)
        log.end_transaction(1)
        key = wal.write_object()
    if loss == "middle":
        wal.fill()
    if loss != "unnamed":
        wal.write_record()
    if loss != "none":
        wal.bucket.store.delete([key])
    wal.now_ms += 30_000
    report_recovery_point(wal)
    found = json.loads(tierd(capsys, "restore", "--remote", wal.bucket.url, "--to", to, "--consistent", "--json").out)
    assert found["consistent"]["limits"] == ([] if loss == "none" else ["offsets are missing in t-1"])
    assert found["consistent"]["guaranteed"] == found["ok"] == (loss == "none")


def test_unknown_end_fails(wal, restore, tmp_path):
    (tmp_path / "bucket" / wal.fill()).write_bytes(b"corrupt")
    assert not restore("--dry-run", code=1)["ok"]
    found = restore(code=1)
    assert list_ranges(found) == [(0, 2)] * 2
    assert "the end of every partition is unknown" in found["wal"]["failures"][-1]


def test_corrupt_head_fails_but_keeps_the_records(wal, restore, to, tmp_path):
    next(tmp_path.glob("bucket/tierd/partitions/*/0.json")).write_bytes(b"corrupt")
    restore(code=1)
    assert read_logs(to) == [log.read() for log in wal.logs]


def test_lost_segment_is_taken_from_the_wal(wal, restore, to, tmp_path):
    lost = next(tmp_path.glob("bucket/t-*/0/*.log"))
    lost.unlink()
    assert [span[0] for span in restore()["wal"]["partitions"][0]["filled"]] == [int(lost.name[:20])]
    assert read_logs(to) == [log.read() for log in wal.logs]


def test_backlog_is_a_warning(wal, capsys, to):
    wal.logs[1].has_backlog = True
    wal.fill()
    done = tierd(capsys, "restore", "--remote", wal.bucket.url, "--to", to)
    assert done.code == 0
    assert "adds 4 offsets of 2 partitions to the segments; it was last written at 2023-11-14 22:13:30" in done.out
    assert "WARNING: the write-ahead log is incomplete: offsets 2 to 2 of t-1" in done.out


def test_later_uploads_do_not_change_the_view(wal, restore, to, before, monkeypatch, tmp_path):
    def continue_daemon():
        wal.create_topic("later")[0].append(b"x")
        for _ in range(4):
            wal.fill()
            wal.roll()
        wal._put(wal.bucket.keys.numbered(Series.GROUPS, 0, 1), b"fails the restore if it is read")
        for path in tmp_path.glob("bucket/tierd/wal/*"):
            path.unlink()

    monkeypatch.setattr(head_pages, "MAX_HEAD_ENTRIES", 3)
    before(command, "plan_restore", continue_daemon)
    assert list_ranges(restore()) == [(0, 2)] * 2
    assert read_logs(to) == [log.read(0, 2) for log in wal.logs]


def test_segment_after_the_cut_does_not_split_a_transaction(wal, restore, before):
    def commit_and_upload_half():
        for log in wal.logs:
            log.append(b"x", producer=1)
            log.end_transaction(1)
        wal.write_object()
        wal.roll(wal.logs[0])

    before(view_scope, "read_stored_logs", commit_and_upload_half, times=2)
    assert list_ranges(restore()) == [(0, 4)] * 2


def test_objects_that_become_segments_are_not_lost(wal, restore, to, before, tmp_path):
    def release_objects():
        wal.roll()
        wal.write_record(first=wal.next_position)
        for path in tmp_path.glob("bucket/tierd/wal/*"):
            path.unlink()

    before(view, "convert_wal", release_objects)
    restore()
    assert read_logs(to) == [log.read() for log in wal.logs]


@pytest.mark.parametrize("rolls", [False, True])
@pytest.mark.parametrize("words", [(), ("--zookeeper-broker", "1")], ids=["tierd", "kafka"])
def test_resumed_restore_takes_a_later_commit(wal, restore, to, before, words, rolls):
    """For Kafka, the first run has appended ABORT markers, which have the size of the COMMIT markers."""
    for log in wal.logs:
        log.append(b"x", producer=1)
    wal.write_object()
    wal.roll(wal.logs[0])
    before(Restorer, "_write_checkpoints", interrupt)
    restore(*words, code=1)
    for log in wal.logs:
        log.end_transaction(1)
    wal.write_object()
    if rolls:
        wal.roll()
    assert not restore(*words)["dropped_transactions"]
    assert read_logs(to) == [log.read() for log in wal.logs]
    assert not list(to.glob("*/*.txnindex"))


def test_resumed_restore_for_kafka_has_the_records_before_its_group_offsets(wal, restore, to, before, tmp_path):
    """The first run finds no WAL."""
    wal.roll()
    (tmp_path / "bucket/tierd/wal").rename(tmp_path / "wal")
    before(Restorer, "_write_checkpoints", interrupt)
    restore("--zookeeper-broker", "1", code=1)
    (tmp_path / "wal").rename(tmp_path / "bucket/tierd/wal")
    wal.fill()
    wal.commit(3)
    found = restore("--zookeeper-broker", "1")
    assert (list_ranges(found), found["groups"]["lowered"]) == ([(0, 3)] * 2, [])
    assert read_logs(to) == [log.read() for log in wal.logs]


def test_resumed_restore_drops_a_group_that_was_deleted_since(wal, restore, to, before):
    wal.commit(1, "deleted")
    before(Restorer, "_write_checkpoints", interrupt)
    restore(code=1)
    (first,) = to.glob("__consumer_offsets-*")
    wal.commit(2, "other")
    restore()
    (second,) = to.glob("__consumer_offsets-*")
    assert second != first


def test_resumed_restore_keeps_a_requested_end(wal, restore, to, before):
    words = "--until", str(wal.now_ms)
    before(Restorer, "_write_checkpoints", interrupt)
    restore(*words, code=1)
    wal.fill()
    wal.roll()
    restore(*words)
    assert read_logs(to) == [log.read(0, 2) for log in wal.logs]


def test_resumed_restore_keeps_records_that_the_bucket_has_lost(wal, restore, to, before):
    key = wal.fill()
    before(Restorer, "_write_checkpoints", interrupt)
    restore(code=1)
    wal.bucket.store.delete([key])
    restore(code=4)
    wal.fill()
    restore(code=4)
    assert read_logs(to) == [log.read(0, 3) for log in wal.logs]


def test_converted_files_are_private_and_not_copied(restore, to, before):
    def check():
        (scratch,) = to.glob(".tierd-scratch-*")
        assert stat.S_IMODE(scratch.stat().st_mode) == 0o700
        with open_scratch_directory(to):  # another run leaves it alone
            assert [path.stat().st_nlink for path in scratch.rglob("*.log")] == [2, 2]

    (to / ".tierd-scratch-leftover" / "files").mkdir(parents=True)
    before(Restorer, "_write_checkpoints", check)
    restore()


def test_encrypted_wal_needs_its_key(capsys, tmp_path, to):
    key = tmp_path / "k1.pem"
    private = rsa.generate_private_key(65537, 2048)
    key.write_bytes(private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    key.chmod(0o600)
    wal = WalArchive(replace(in_folder(tmp_path / "bucket").bucket, ring=load_key_ring([key], "k1")))
    wal.fill()
    words = "restore", "--remote", wal.bucket.url, "--to", to
    refused = tierd(capsys, *words)
    assert refused.code
    assert "k1" in refused.err
    planned = tierd(capsys, *words, "--dry-run")
    assert planned.code == refused.code
    assert "FAILURE: the restore would not succeed" in planned.out
    assert tierd(capsys, *words, f"--set=remote.encryption.key.files={key}").code == 0
    assert read_logs(to) == [log.read() for log in wal.logs]


@pytest.fixture
def versioned(monkeypatch):
    """A bucket that the commands read with --as-of, and its clock."""

    def open_store(url, *_, as_of_ms, **__):
        past = AsOfStore(bucket.store, bucket.keys, as_of_ms, url=url, transfers=bucket.transfers)
        return replace(bucket, store=past, as_of_ms=as_of_ms)

    clock = FakeClock()
    bucket = Bucket(VersionedMemoryStore(clock), Keys(""), "s3://versioned/")
    monkeypatch.setattr("tierd.remote.stores.factory.open_store", open_store)
    return bucket, clock


def test_as_of_reads_the_wal_of_that_time(capsys, to, versioned):
    bucket, clock = versioned
    wal = WalArchive(bucket)
    first = wal.fill()
    as_of_ms = clock.now_ms() + 10_000
    clock.advance(600_000)
    bucket.store.delete([first, wal.fill(), bucket.keys.wal_record])
    done = tierd(capsys, "restore", "--remote", bucket.url, "--to", to, "--as-of", str(as_of_ms))
    assert done.code == 0, done
    assert read_logs(to) == [log.read(0, 1) for log in wal.logs]


@pytest.mark.parametrize("is_erased", [False, True])
@pytest.mark.parametrize("flags", [(), ("--dry-run",)])
def test_as_of_warns_if_the_last_wal_object_of_that_time_may_be_erased(capsys, to, versioned, is_erased, flags):
    bucket, clock = versioned
    wal = WalArchive(bucket)
    wal.fill()
    last = wal.fill()
    as_of_ms = clock.now_ms() + 10_000
    clock.advance(600_000)
    wal.fill()
    if is_erased:
        bucket.store.delete_versions([(last, version.version_id) for version in bucket.store.iter_versions(last)])
    done = tierd(capsys, "restore", "--remote", bucket.url, "--to", to, "--as-of", str(as_of_ms), "--json", *flags)
    assert done.code == 0, done
    assert len(json.loads(done.out)["wal"]["warnings"]) == is_erased


def test_erasure_of_a_partition_that_had_only_wal_records_has_head_fields(capsys, versioned):
    """The bucket had no head at that time, so a copy of it has no file in which to set them."""
    bucket, clock = versioned
    wal = WalArchive(bucket)
    wal.fill()
    as_of_ms = clock.now_ms() + 10_000
    clock.advance(600_000)
    for log in (wal.logs[0], *wal.create_topic("later")):
        log.update_head(copied_to=1, erased_to=1, log_start=1)
    listing = json.loads(tierd(capsys, "ls", "--remote", bucket.url, "--as-of", str(as_of_ms), "--json").out)
    erasures = {row["topic"]: row for row in listing["erasures"]}
    assert (erasures["t"]["head_fields"]["erased_to"], erasures["later"]["head_fields"]) == (1, None)
    whole = {row["key"]: row["fields"] for row in listing["later_changes"]}[erasures["t"]["head_key"]]
    assert (whole["erased_to"], "version" in whole) == (1, True)
