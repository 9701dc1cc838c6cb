"""Every reader includes the write-ahead log, and downloads only what it needs of it."""

import gc
import json
import random
from dataclasses import replace
from unittest.mock import patch

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from kit.builders.wal import T0_MS
from kit.fakes.clock import FakeClock
from kit.fakes.versioned_memory_store import VersionedMemoryStore
from kit.harnesses.bucket import in_folder
from kit.harnesses.cli import tierd
from kit.harnesses.wal_recovery import WalArchive
from tierd.api import MissingRecordsError, open_archive
from tierd.base.clock import format_timestamp
from tierd.reader.wal import view
from tierd.remote.crc import crc32c
from tierd.remote.errors import RequestRefused
from tierd.remote.format import head_pages
from tierd.remote.format.group_offsets import GroupFile, GroupOffset, GroupOffsets, KafkaGroupFile, encode_kafka_groups
from tierd.remote.format.heads import HEAD, with_erased_to
from tierd.remote.format.kafka_snapshots import put_snapshot
from tierd.remote.format.node_reports import NODE, NodeReport, WalCoverage, WalPoint, group_wal_points
from tierd.remote.format.segment.keyring import load_key_ring
from tierd.remote.format.segment.manifest import EpochStart
from tierd.remote.format.wal.objects import TIMES, TimeBound, encode_time_bounds
from tierd.remote.format.wal.sections import MirrorSections, encode_mirror_sections
from tierd.remote.object_keys import KafkaSeries, Keys
from tierd.remote.stores.as_of.store import AsOfStore
from tierd.remote.stores.factory import Bucket
from tierd.remote.stores.file.store import FileStore
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record


@pytest.fixture
def wal(tmp_path):
    return WalArchive(in_folder(tmp_path / "bucket").bucket)


@pytest.fixture
def run(capsys, wal):
    return lambda *words: tierd(capsys, *words, "--remote", wal.bucket.url)


def write_mirror_object(wal, *snapshots):
    """Return the recovery point that the object gives every partition."""
    time_ms = wal.now_ms
    points = {log.part: WalPoint(time_ms, log.end, log.topic) for log in wal.partitions.values()}
    coverage = WalCoverage(node=1, written_ms=time_ms, topics=group_wal_points(points))
    wal.write_object(**encode_mirror_sections(MirrorSections(coverage, snapshots=snapshots)))
    return time_ms


def test_ls_shows_the_recovery_point_of_a_mirrors_wal(wal, run):
    wal.claim(mirror=True)
    counts = dict.fromkeys(("partitions", "waiting_segments", "waiting_bytes", "only_here_bytes"), 0)
    report = NodeReport(node=1, host="host", tierd="", written_ms=wal.now_ms, oldest_waiting_ms=None, **counts)
    NODE.put(wal.bucket.store, wal.bucket.keys.node(1), report)
    logged, _ = wal.create_topic("mirrored", 2, adopted=True)
    wal.create_topic("empty", adopted=True)
    logged.append(b"x")
    time = format_timestamp(write_mirror_object(wal))
    assert f"the archive of topic mirrored ends at {time};" in run("ls", "mirrored").err
    assert f"the archive of empty-0 ends at {time}" in run("ls", "empty").err
    assert f"the archive of empty-0 ends at {time}" in run("cat", "empty").err
    wal.roll()
    assert f"the archive of topic mirrored ends at {time};" in run("ls", "mirrored").err


@pytest.fixture
def mixed(wal):
    """Both partitions have v0 to v2. Only v0 of the first is in a segment. Return the keys of the WAL objects."""
    first = wal.fill()
    wal.roll(wal.logs[0])
    return [first, wal.fill(), wal.fill()]


@pytest.fixture
def wal_reads(monkeypatch):
    """The names of the WAL objects that are downloaded, once for each request."""
    names, get = [], FileStore.get

    def record(store, key, *arguments, **named):
        if "tierd/wal/" in key:
            names.append(key)
        return get(store, key, *arguments, **named)

    monkeypatch.setattr(FileStore, "get", record)
    return names


def cat(run, *words, topic="t", code=0):
    done = run("cat", topic, "-f", "%p%s ", *words)
    assert done.code == code, done
    return done.out.split()


EVERYTHING = ["0v0", "0v1", "0v2", "1v0", "1v1", "1v2"]


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ((), EVERYTHING),
        (("--limit", "2"), ["0v0", "0v1"]),
        (("--last", "2"), ["0v2", "1v2"]),
        (("--order", "time"), ["0v0", "1v0", "0v1", "1v1", "0v2", "1v2"]),
        (("--partition", "1", "--from-offset", "1"), ["1v1", "1v2"]),
        (("--since", str(T0_MS + 10_000)), ["0v2", "1v2"]),
        (("--until", str(T0_MS + 10_000)), ["0v0", "0v1", "1v0", "1v1"]),
        (("--to-offset", "2", "--grep", "1"), ["0v1", "1v1"]),
    ],
)
def test_cat_includes_the_wal(mixed, run, words, expected):
    assert cat(run, *words) == expected


def test_reads_by_key_include_the_wal(wal, run):
    log = wal.logs[0]

    def write(**values):
        for key, value in values.items():
            log.batches[log.end] = encode_batch([Record(log.end, wal.now_ms, key.encode(), value)], leader_epoch=0)
            log.end += 1
        wal.write_object()

    write(a=b"old", b=b"deleted", c=b"kept")
    wal.roll()
    write(a=b"new", b=None)
    assert cat(run, "--latest-per-key") == ["0kept", "0new"]
    assert cat(run, "--key", "a") == ["0old", "0new"]


def test_markers_in_the_wal_decide_about_records_in_segments(wal, run):
    log = wal.logs[0]
    log.append(b"committed", producer=1)
    log.append(b"aborted", producer=2)
    wal.write_object()
    wal.roll()
    log.end_transaction(1)
    log.end_transaction(2, commits=False)
    wal.write_object()
    assert cat(run, "--partition", "0", "--to-offset", "2") == ["0committed"]


def test_wal_replaces_a_lost_segment(wal, run):
    stems = []
    for _ in range(3):
        wal.fill()
        stems += wal.roll(wal.logs[0])
    wal.bucket.store.delete([stems[1] + ".log"])
    assert cat(run, "--partition", "0", "--to-offset", "3") == EVERYTHING[:3]


def test_ls_includes_the_wal(mixed, wal, run):
    done = run("ls", "t", "--json")
    (topic,) = json.loads(done.out)["topics"]
    assert done.code == 0
    assert [(row["start"], row["stop"], row["size_bytes"]) for row in topic["partitions"]] == [
        (0, 3, len(log.read())) for log in wal.logs
    ]
    assert (topic["max_timestamp_ms"], topic["is_max_timestamp_exact"]) == (T0_MS + 10_000, False)
    wal.roll()
    assert json.loads(run("ls", "t", "--json").out)["topics"][0]["is_max_timestamp_exact"]


def test_api_includes_the_wal_and_removes_its_files(mixed, wal, tmp_path, monkeypatch):
    (scratch := tmp_path / "scratch").mkdir()
    monkeypatch.setenv("TMPDIR", str(scratch))
    monkeypatch.setattr("tempfile.tempdir", None)
    with open_archive(wal.bucket.url) as archive:
        assert [row.stop for row in archive.topics()[0].partitions] == [3, 3]
        earlier = archive.read("t")
        wal.fill()
        for _ in range(5):
            assert len(list(archive.read("t"))) == 8
        gc.collect()
        assert len(list(scratch.glob(".tierd-scratch-*"))) == 2
        assert len(list(earlier)) == 6
    assert not list(scratch.iterdir())


def test_export_continues_when_wal_records_become_segments(mixed, wal, run, tmp_path):
    def export():
        done = run("export", "t", "--format", "jsonl", "--to", tmp_path / "out", "--json")
        assert done.code == 0, done
        assert {note["kind"] for note in json.loads(done.out)["not_covered"]} == {"archive_end"}
        lines = (line for path in (tmp_path / "out").rglob("*.jsonl") for line in path.read_text().splitlines())
        return sorted(f"{row['partition']}{row['value']}" for row in map(json.loads, lines))

    assert export() == EVERYTHING
    covered = [*mixed, wal.fill()]
    wal.roll()
    wal.fill()
    wal.write_record(first=wal.last)
    wal.bucket.store.delete(covered)
    assert export() == export() == [f"{partition}v{n}" for partition in (0, 1) for n in range(5)]


@pytest.mark.parametrize("words", [("--partition", "0", "--to-offset", "1"), ("--limit", "1")])
def test_read_of_older_offsets_downloads_only_the_newest_state(mixed, run, wal_reads, words):
    assert cat(run, *words) == ["0v0"]
    assert wal_reads == mixed[-1:]


@pytest.fixture
def expired(wal):
    """Only the WAL shows that the first of two segments has expired. Return the stem of its objects."""
    wal.fill()
    (stem,) = wal.roll(wal.logs[0])
    wal.fill()
    wal.roll(wal.logs[0])
    wal.logs[0].log_start = 1
    wal.fill()
    return stem


@pytest.mark.parametrize("words", [("--partition", "0", "--to-offset", "2"), ("--limit", "1")])
def test_read_of_older_offsets_omits_what_only_the_wal_shows_as_expired(expired, run, words):
    assert cat(run, *words) == ["0v1"]


def test_verify_ignores_the_loss_of_what_only_the_wal_shows_as_expired(expired, wal, run):
    wal.bucket.store.delete([f"{expired}.log"])
    assert run("verify").code == 0


def test_read_of_an_older_time_needs_the_wal_only_for_late_records(wal, run, wal_reads):
    log = wal.logs[0]
    for count in (1, 2):
        for _ in range(count):
            wal.fill()
        times = {"smallest_timestamp_ms": wal.now_ms - 5_000 * count}
        with patch.object(wal, "upload", lambda item, t=times: WalArchive.upload(wal, with_entry(item, **t))):
            wal.roll(log)
    log.batches[log.end] = encode_batch([Record(log.end, T0_MS, None, b"late")], leader_epoch=0)
    log.end += 1
    wal.write_object()
    words = "--partition", "0", "--until", str(T0_MS + 1)
    wal_reads.clear()
    assert (cat(run, *words, "--max-lateness", "1s"), len(wal_reads)) == (["0v0"], 1)  # the newest state
    assert cat(run, *words) == ["0v0", "0late"]


def write_bounded_object(wal, bounds):
    """*bounds* has the first offset and the smallest timestamp of each log."""
    rows = {log.part: TimeBound(start, log.end, ms) for log, (start, ms) in zip(wal.logs, bounds, strict=True)}
    return wal.write_object(**{TIMES: encode_time_bounds(rows)})


def test_read_of_an_older_time_downloads_only_the_newest_preamble(mixed, wal, run, wal_reads):
    wal.roll()
    until_ms = wal.now_ms
    wal.fill(), wal.fill()
    last = write_bounded_object(wal, [(3, until_ms)] * 2)
    wal_reads.clear()
    done = run("cat", "t", "-f", "%p%s ", "--until", str(until_ms))
    assert (done.code, done.out.split(), wal_reads) == (0, EVERYTHING, [last])
    assert "ends at" not in done.err
    assert cat(run, "--until", str(until_ms + 1), "--from-offset", "3") == ["0v3", "1v3"]


@pytest.mark.parametrize("seed", range(12))
def test_time_bounds_do_not_change_any_result(wal, run, seed):
    rng, producers = random.Random(seed), [set(), set()]
    bounds = [(0, 2**62)] * 2
    for _ in range(rng.randrange(3, 12)):
        for number, log in enumerate(wal.logs):
            lateness_ms, producer = rng.choice([0, 0, 0, 12_000]), rng.choice([None, 1, 2])
            with patch.object(wal, "now_ms", wal.now_ms - lateness_ms):
                log.append(b"v%d" % log.end, producer=producer)
            bounds[number] = bounds[number][0], min(bounds[number][1], wal.now_ms - lateness_ms)
            producers[number] |= {producer} - {None}
            if producers[number] and rng.random() < 0.6:
                log.end_transaction(producers[number].pop(), commits=rng.random() < 0.7)
        wal.write_object()
        if rng.random() < 0.4:
            number = rng.randrange(2)
            smallest = {"smallest_timestamp_ms": bounds[number][1]}
            with patch.object(wal, "upload", lambda item, t=smallest: WalArchive.upload(wal, with_entry(item, **t))):
                wal.roll(wal.logs[number])
            bounds[number] = wal.logs[number].end, 2**62
    times = [str(T0_MS + rng.randrange(wal.now_ms - T0_MS)) for _ in range(4)]

    def read():
        return [
            (done.code, done.out, "no end marker" in done.err)
            for done in (run("cat", "t", "--json", "--until", time) for time in times)
        ]

    wal.write_object()
    expected = read()
    write_bounded_object(wal, bounds)
    for (code, out, has_note), full in zip(read(), expected, strict=True):
        assert (code, out) == full[:2]
        assert has_note <= full[2]


def with_entry(segment, **fields):
    return replace(segment, entry=replace(segment.entry, **fields))


def test_read_of_a_topic_without_logged_records_downloads_only_the_state(wal, run, wal_reads):
    (idle,) = wal.create_topic("idle")
    idle.append(b"x")
    wal.write_object()
    wal.roll()
    *_, last = (wal.fill() for _ in range(5))
    wal_reads.clear()
    assert cat(run, topic="idle") == ["0x"]
    assert wal_reads == [last]


def test_export_of_several_topics_downloads_the_wal_once(mixed, wal, run, wal_reads, tmp_path):
    for name in "abc":
        wal.create_topic(name)[0].append(b"x")
    last = wal.write_object()
    done = run("export", "--all", "--format", "jsonl", "--to", tmp_path / "out", "--json")
    assert (done.code, json.loads(done.out)["records"]) == (0, 9)
    assert sorted(wal_reads) == [*mixed, last, last, last]


@pytest.mark.parametrize(("words", "step"), [(("cat", "t"), "convert_wal"), (("ls", "t"), "outline_wal")])
def test_daemon_deletes_objects_during_a_read(mixed, wal, run, monkeypatch, words, step):
    original = getattr(view, step)

    def release_first(*arguments, **named):
        monkeypatch.setattr(view, step, original)
        wal.roll()
        wal.write_record(first=wal.last)
        wal.bucket.store.delete(mixed[:-1])
        return original(*arguments, **named)

    monkeypatch.setattr(view, step, release_first)
    done = run(*words)
    assert (done.code, done.out) == (0, run(*words).out)


def test_lost_object_is_a_gap(mixed, wal, run):
    wal.bucket.store.delete([mixed[1]])
    assert cat(run, code=1) == ["0v0", "0v2", "1v0", "1v2"]
    listed = run("ls")
    assert listed.code == 1
    assert "t-0: offset 1 is missing" in listed.err


def test_lost_last_object_makes_the_end_unknown(mixed, wal, run):
    wal.bucket.store.put(mixed[-1], b"junk", crc32c=crc32c(b"junk"))
    assert cat(run, code=1) == ["0v0", "0v1", "1v0", "1v1"]
    assert cat(run, "--to-offset", "2") == ["0v0", "0v1", "1v0", "1v1"]
    listed = run("ls")
    assert listed.code == 1
    assert mixed[-1] in listed.err
    with open_archive(wal.bucket.url) as archive, pytest.raises(MissingRecordsError, match="end is unknown"):
        list(archive.read("t"))


def test_encrypted_wal_is_listed_without_its_key_but_not_read(capsys, tmp_path):
    key = tmp_path / "k1.pem"
    private = rsa.generate_private_key(65537, 2048)
    key.write_bytes(private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    key.chmod(0o600)
    wal = WalArchive(replace(in_folder(tmp_path / "bucket").bucket, ring=load_key_ring([key], "k1")))
    wal.fill()
    wal.roll()
    wal.fill()

    def run(*words):
        return tierd(capsys, *words, "--remote", wal.bucket.url)

    assert [row["stop"] for row in json.loads(run("ls", "--json").out)["topics"][0]["partitions"]] == [2, 2]
    assert cat(run, code=1) == ["0v0", "1v0"]
    assert "have not been uploaded" not in run("cat", "t").err
    assert cat(run, f"--set=remote.encryption.key.files={key}") == ["0v0", "0v1", "1v0", "1v1"]


@pytest.fixture
def versioned(monkeypatch):
    """A bucket in memory that commands can open with --as-of, and its clock."""

    def open_store(url, *_, as_of_ms, **__):
        past = AsOfStore(bucket.store, bucket.keys, as_of_ms, url=url, transfers=bucket.transfers)
        return replace(bucket, store=past, as_of_ms=as_of_ms)

    monkeypatch.setattr("tierd.remote.stores.factory.open_store", open_store)
    bucket = Bucket(VersionedMemoryStore(clock := FakeClock()), Keys(""), "s3://versioned/")
    return bucket, clock


def test_as_of_reads_the_wal_of_that_time(capsys, versioned):
    def run(*words):
        return tierd(capsys, *words, "--remote", bucket.url, "--as-of", str(as_of_ms))

    bucket, clock = versioned
    wal = WalArchive(bucket)
    first = wal.fill()
    as_of_ms = clock.now_ms() + 10_000
    clock.advance(600_000)
    bucket.store.delete([first, wal.fill(), bucket.keys.wal_record])
    assert cat(run) == ["0v0", "1v0"]
    assert [row["stop"] for row in json.loads(run("ls", "--json").out)["topics"][0]["partitions"]] == [1, 1]


@pytest.mark.parametrize("can_rebuild", [True, False])
def test_as_of_hides_erased_records_despite_a_missing_page(capsys, versioned, monkeypatch, can_rebuild):
    monkeypatch.setattr(head_pages, "MAX_HEAD_ENTRIES", 1)
    bucket, clock = versioned
    wal, stems = WalArchive(bucket), []
    for _ in range(3):
        wal.fill()
        stems += wal.roll(wal.logs[0])
    wal.fill()
    wal.logs[0].update_head(lineage=(EpochStart(0, 0),))
    pages = bucket.store.list(bucket.keys.pages_folder("t", wal.logs[0].part.topic_id, 0))
    bucket.store.delete([page.key for page in pages])
    if not can_rebuild:
        bucket.store.keep(f"{stems[1]}.rsm-manifest", b"garbage", None)
    as_of_ms = clock.now_ms() + 60_000
    clock.advance(600_000)
    key = bucket.keys.head("t", wal.logs[0].part.topic_id, 0)
    HEAD.put(bucket.store, key, with_erased_to(replace(HEAD.get(bucket.store, key)[0], link=None), 1))
    done = tierd(capsys, "cat", "t", "--partition", "0", "-f", "%s ", "--remote", bucket.url, "--as-of", str(as_of_ms))
    assert (done.code, done.out.split()) == ((0, ["v1", "v2", "v3"]) if can_rebuild else (4, [])), done
    assert ("cannot hide" in done.err) is not can_rebuild


def test_export_metadata_fails_while_records_are_in_no_segment(mixed, wal, run):
    words = "export-metadata", "--dry-run", "--to", "unused"
    done = run(*words)
    assert done.code == 1
    assert "the newest records of t-0 and 1 more partition are left out" in done.err
    wal.roll()
    assert run(*words).code == 0


def list_offsets(result):
    return [(group["group"], row["offset"]) for group in json.loads(result.out)["groups"] for row in group["offsets"]]


def test_groups_lists_the_offsets_in_the_wal_of_own_mode(wal, run):
    wal.fill()
    wal.commit(1, "billing")
    assert list_offsets(run("groups", "--json")) == list_offsets(run("groups", "billing", "--json")) == [("billing", 1)]


def test_groups_lists_the_offsets_in_the_wal_of_a_mirror(wal, run):
    wal.claim(mirror=True)
    write_mirror_object(wal, encode_snapshot(wal, 7))
    assert list_offsets(run("groups", "--json")) == [("billing", 7)]


def test_groups_fails_if_the_wal_has_lost_commits(wal, run):
    wal.commit(1)
    last = wal.commit(2)
    wal.write_record()
    wal.bucket.store.delete([last])
    result = run("groups", "--json")
    assert (result.code, list_offsets(result)) == (1, [("g", 1)])
    assert "offset commits were in a missing or corrupt WAL object" in result.err


def test_groups_fails_if_the_wal_is_unreadable(wal, run, monkeypatch):
    key, get = wal.commit(1), FileStore.get

    def refuse_wal(store, wanted, *args, **options):
        if wanted == key:
            raise RequestRefused(key, "InvalidRequest", "the object has another customer key")
        return get(store, wanted, *args, **options)

    monkeypatch.setattr(FileStore, "get", refuse_wal)
    result = run("groups", "--json")
    assert (result.code, list_offsets(result)) == (1, [])
    assert "cannot read the write-ahead log" in result.err


def encode_snapshot(wal, offset):
    group = GroupOffsets("billing", (GroupOffset("t", wal.logs[0].part.topic_id, 0, offset, None, "", wal.now_ms),))
    return encode_kafka_groups(KafkaGroupFile(GroupFile(wal.now_ms, (group,))))


@pytest.mark.parametrize("is_superseded", [False, True])
def test_lost_last_object_of_a_mirror_is_reported_unless_a_snapshot_is_later(wal, run, tmp_path, is_superseded):
    store, keys = wal.bucket.store, wal.bucket.keys
    wal.claim(mirror=True)
    put_snapshot(store, keys, KafkaSeries.GROUPS, 0, encode_snapshot(wal, 0))
    wal.fill()
    write_mirror_object(wal, encode_snapshot(wal, 1))
    wal.write_record()
    store.delete([max(info.key for info in store.list(keys.wal_folder))])
    if is_superseded:
        put_snapshot(store, keys, KafkaSeries.GROUPS, 1, encode_snapshot(wal, 1))
    listed, restored = run("groups", "--json"), run("restore", "--to", tmp_path / "to", "--no-consistent", "--json")
    assert list_offsets(listed) == [("billing", int(is_superseded))]
    for warnings in (json.loads(listed.out)["warnings"], json.loads(restored.out)["wal"]["warnings"]):
        assert any("groups may resume too early" in text for text in warnings) is not is_superseded


@pytest.mark.parametrize("is_erased", [False, True])
def test_groups_as_of_reports_that_the_last_wal_object_of_that_time_is_gone(capsys, versioned, is_erased):
    bucket, clock = versioned
    wal = WalArchive(bucket)
    wal.commit(1)
    last = wal.commit(2)
    as_of_ms = clock.now_ms() + 10_000
    clock.advance(600_000)
    wal.commit(3)
    if is_erased:
        bucket.store.delete_versions([(last, version.version_id) for version in bucket.store.iter_versions(last)])
    result = tierd(capsys, "groups", "--remote", bucket.url, "--as-of", str(as_of_ms), "--json")
    assert list_offsets(result) == [("g", 1 if is_erased else 2)]
    assert ("later WAL objects have been deleted" in result.err) == is_erased


def test_offsets_before_the_start_of_a_partition_without_a_head_are_read_from_the_wal(wal, run):
    log = wal.logs[0]
    wal.fill()
    (stem,) = wal.roll(log)
    store, part = wal.bucket.store, log.part
    store.delete([f"{stem}.log", wal.bucket.keys.head(log.topic, part.topic_id, part.partition)])
    assert cat(run, "--partition", "0") == cat(run, "--partition", "0", "--to-offset", "1") == ["0v0"]
