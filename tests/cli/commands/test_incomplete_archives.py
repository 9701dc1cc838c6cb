"""What `verify`, the readers and `restore` make of the evidence that an archive is incomplete, or may be."""

import json
import logging
import shutil
from dataclasses import replace
from types import SimpleNamespace

import pytest

import tierd as package
from kit.builders.plugin_bucket import EPOCH, PartitionBuilder
from kit.builders.watch_archive import MINUTE_MS, START_MS, WatchArchive
from kit.harnesses.cli import tierd
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.config.topic_settings import DAY_MS
from tierd.recovery.restore.restorer import Restorer
from tierd.remote.format.claims import ClaimHolder, OwnerClaim, put_claim
from tierd.remote.format.heads import ALL_OFFSETS, Gap
from tierd.remote.format.node_reports import ArchivedEnds, put_node, read_node
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

END_MS = START_MS + 10 * DAY_MS
AN_ID = Uuid(b"\2" * 16)


@pytest.fixture
def archive(tmp_path):
    return WatchArchive(tmp_path / "bucket")


@pytest.fixture
def run(capsys, archive):
    return lambda *words: tierd(capsys, *words, "--remote", archive.url)


def add_days(archive, days, **topic):
    """Archive the topic `t`, with a segment of 10 records for each day, and a recovery point after them."""
    log = archive.add_topic("t", **topic)
    for day in range(days):
        log.data(START_MS + day * DAY_MS, 10)
        archive.upload()
    archive.report(1, t=END_MS)
    return log


def list_ranges(result):
    (partition,) = json.loads(result.out)["partitions"]
    return [(row["verdict"], row["start"], row["stop"]) for row in partition["ranges"]]


def test_timestamps_do_not_extend_a_recovery_point(archive, run, tmp_path):
    add_days(archive, 3)
    archive.report(1, t=START_MS + MINUTE_MS)
    until = "--until", START_MS + DAY_MS
    report = json.loads(run("restore", "--to", tmp_path / "data", "--json", *until).out)
    assert [(note["kind"], note["time_ms"]) for note in report["not_covered"]] == [("archive_end", START_MS + 60_000)]
    archive.report(1, t=START_MS + DAY_MS)
    assert run("cat", "t", *until).err == ""


@pytest.mark.parametrize(("head_epoch", "is_noted"), [(EPOCH, False), (EPOCH + 1, True)])
def test_own_append_time_counts_unless_another_run_uploaded_the_segment(archive, run, head_epoch, is_noted):
    log = add_days(archive, 3, adopted=False)
    archive.report(1)
    archive.put_head(log, epoch=head_epoch)
    assert ("ends at an unknown time" in run("cat", "t", "--until", START_MS + DAY_MS).err) is is_noted


@pytest.mark.parametrize("witness", ["settings", "recovery point"])
def test_new_partition_without_a_head_is_not_omitted(archive, run, tmp_path, witness):
    add_days(archive, 1)
    if witness == "settings":
        archive.put_settings(replace(archive.settings_of("t", {}), partitions=2))
    else:
        report = read_node(archive.store, archive.keys, 1)
        early = replace(report.recovery_points[0], partitions=(1,), time_ms=START_MS)
        put_node(archive.store, archive.keys, replace(report, node=2, recovery_points=(early,)))
    read = run("cat", "t", "--until", END_MS)
    assert (read.code, read.err.startswith("note: the archive of t-1 ends at")) == (0, True)
    restored = run("restore", "--no-consistent", "--to", tmp_path / "data", "--json")
    assert (restored.code, [row["partition"] for row in json.loads(restored.out)["partitions"]]) == (0, [0, 1])


def test_partition_count_is_unknown_without_a_topic_file(archive, run):
    log = add_days(archive, 1)
    archive.store.delete([archive.keys.topic_file("t", log.topic_id)])
    assert "may have more than 1 partition" in run("cat", "t", "--until", END_MS).err
    archive.put_settings(archive.settings_of("t", {}))
    assert run("cat", "t", "--until", END_MS).err == ""


@pytest.mark.parametrize(("taken_ms", "end", "code"), [(START_MS, 10, 1), (START_MS, 0, 0), (END_MS + 1, 10, 0)])
def test_end_offsets_before_the_recovery_point_of_an_earlier_release_were_archived(archive, run, taken_ms, end, code):
    archive.add_topic("t")
    archive.report(1, t=END_MS)
    archive.commit(taken_ms, ends={"t": end})
    assert [run("verify").code, run("cat", "t").code] == [code, code]


@pytest.mark.parametrize("is_deleted_in_kafka", [False, True])
def test_topic_that_only_a_report_of_an_earlier_release_shows(archive, run, tmp_path, is_deleted_in_kafka):
    archive.add_topic("other")
    log = add_days(archive, 1)
    archive.put_settings(replace(archive.settings_of("t", {}), deleted_ms=END_MS if is_deleted_in_kafka else None))
    shutil.rmtree(next((tmp_path / "bucket").rglob(f"t-{log.topic_id}")))
    archive.store.delete([archive.keys.topic_file("t", log.topic_id)])
    for result in (run("verify"), run("restore", "--no-consistent", "--to", tmp_path / "data"), run("cat", "t")):
        is_reported = "all of its objects are missing" in result.out + result.err
        assert (result.code == 1, is_reported) == (not is_deleted_in_kafka,) * 2
        assert "were not archived" not in result.out


def lose_segment_of_headless_partition(archive, tmp_path, base):
    log = add_days(archive, 3)
    ends = (ArchivedEnds(topic="t", topic_id=log.topic_id, ends={0: 30}),)
    put_node(archive.store, archive.keys, replace(read_node(archive.store, archive.keys, 1), archived_ends=ends))
    for path in (tmp_path / "bucket").rglob(f"{base:020}-*"):
        path.unlink()


def test_report_proves_the_loss_of_last_segments_without_a_head(archive, run, tmp_path):
    lose_segment_of_headless_partition(archive, tmp_path, 20)
    verified = run("verify", "--json")
    assert (verified.code, list_ranges(verified)[-1]) == (1, ("FAILURE", 20, 30))
    read = run("cat", "t")
    assert (read.code, "cannot read offsets 20 to 29" in read.err) == (1, True)
    assert run("cat", "t", "--to-offset", "19").code == 0
    restored = run("restore", "--to", tmp_path / "data")
    assert (restored.code, "t-0: LOST: offsets 20 to 29" in restored.out) == (1, True)


def test_first_segments_may_be_lost_or_expired_without_a_head(archive, run, tmp_path):
    lose_segment_of_headless_partition(archive, tmp_path, 0)
    for result in (run("cat", "t"), run("restore", "--no-consistent", "--to", tmp_path / "data")):
        assert (result.code, "WARNING: t-0 starts at offset 10, but its head is missing" in result.err) == (0, True)
    assert run("cat", "t", "--from-offset", "10", "--to-offset", "20").err == ""


@pytest.mark.parametrize(
    ("policy", "head", "words", "is_noted"),
    [
        ("compact", {"log_start": 10}, (), True),
        ("compact", {"log_start": 10, "begun_at": 0, "node": 1}, (), True),
        ("compact", {"log_start": 10, "begun_at": 10, "node": 1}, (), False),
        ("compact", {"log_start": 10}, ("--include-deleted",), False),
        ("compact", {}, (), False),
        ("compact,delete", {"log_start": 10}, (), False),
    ],
)
def test_compacted_topic_without_its_start(archive, run, tmp_path, policy, head, words, is_noted):
    archive.put_head(add_days(archive, 2, config={"cleanup.policy": "compact"}), **head)
    archive.put_settings(archive.settings_of("t", {"cleanup.policy": policy}))
    result = run("restore", "--to", tmp_path / "data", "--json", *words)
    kinds = [note["kind"] for note in json.loads(result.out)["not_covered"]]
    assert (result.code, "compacted_start" in kinds) == (0, is_noted)
    assert ("WARNING: topic t is compacted, but the archive of t-0 starts at offset 10" in result.err) is is_noted


@pytest.mark.parametrize("order", ["partition", "time"])
def test_markers_do_not_hide_the_gap_that_they_fill(archive, run, tmp_path, order):
    log = archive.add_topic("t", config={"cleanup.policy": "delete"})
    for producer_id in (7, 8):
        log.data(START_MS, producer=(producer_id, 0))
    for producer_id in (7, 8):
        log.marker(START_MS, (producer_id, 0))
    log.data(START_MS)
    archive.upload()
    archive.put_head(log, records=5, lost=((2, 4),))
    read = run("cat", "t", "-f", "%o ", "--order", order)
    assert (read.code, read.out, "cannot read offsets 2 to 3" in read.err) == (1, "0 1 4 ", True)
    for words in ((), ("--deep",)):
        assert [row[1:] for row in list_ranges(run("verify", "--json", *words)) if row[0] == "FAILURE"] == [(2, 4)]
    restored = run("restore", "--to", tmp_path / "data")
    assert (restored.code, "t-0: LOST: offsets 2 to 3" in restored.out) == (1, True)


def test_export_passes_only_the_accepted_part_of_a_gap(archive, run, tmp_path):
    log = archive.add_topic("t")
    for _ in range(4):
        log.data(START_MS, 10)
    log.upload(archive.store, (0, 10), (30, 40))

    def export(*gaps):
        archive.put_head(log, gaps=tuple(Gap(start=start, stop=stop, reason="") for start, stop in gaps))
        report = json.loads(run("export", "t", "--format=jsonl", "--to", tmp_path / "out", "--json").out)
        return report["records"], [(row["start"], row["stop"], row["skipped"]) for row in report["missing"]]

    assert export((10, 20)) == (10, [(10, 20, True), (20, 30, False)])
    assert export((10, 20), (20, 30)) == (10, [(10, 30, True)])


def test_readers_name_the_last_offsets_of_a_deleted_topic_before_they_are_a_gap(archive, run):
    archive.put_head(add_days(archive, 1), ended_at=14)
    read = run("cat", "t")
    assert (read.code, "deleted the topic before offsets 10 to 13 of t-0 were uploaded" in read.err) == (0, True)


def test_readers_show_a_topic_of_the_same_name_that_was_never_fetched(archive, run, tmp_path):
    add_days(archive, 1)
    for name in ("t", "t-other"):
        archive.put_unverified(SimpleNamespace(topic=name, topic_id=AN_ID), 0, None)
    for words in (("cat", "t"), ("restore", "--topic", "t", "--to", tmp_path / "data")):
        result = run(*words)
        assert (result.code, result.err.count("unverified")) == (0, 1)
        assert f"note: t.{AN_ID}-0: offsets from 0 on are unverified" in result.err
    assert "unverified" not in run("cat", "t", "--since", END_MS).err


@pytest.mark.parametrize("command", ["verify", "status"])
def test_range_of_an_earlier_history_is_not_shown_under_the_name_of_its_successor(archive, run, command):
    archive.put_unverified(add_days(archive, 1, topic_id=AN_ID), 10, None)
    add_days(archive, 2, topic_id=Uuid(b"\3" * 16))
    assert f"t.{AN_ID}-0: offsets from 10 on are unverified" in run(command).out


def test_readers_explain_a_topic_of_which_only_a_report_is_archived(archive, run, tmp_path):
    add_days(archive, 1)
    archive.put_unverified(PartitionBuilder("deleted"), 0, None)
    for words in (("cat", "deleted"), ("restore", "--topic", "deleted", "--to", tmp_path / "data")):
        result = run(*words)
        assert (result.code, "topic 'deleted' were not archived: deleted-0: " in result.err) == (2, True)


def test_every_reader_shows_an_unverified_range(archive, run, tmp_path, caplog):
    log = add_days(archive, 3)
    archive.put_head(log)
    archive.put_unverified(log, 12, 15)
    text = "t-0: offsets 12 to 14 are unverified: compaction removed"
    commands = (("export", "t", "--format=jsonl", "--to", tmp_path / "out"), ("restore", "--to", tmp_path / "data"))
    for words in commands:
        result = run(*words, "--json")
        rows = [
            (row["topic"], row["start"], row["stop"], row["reason"]) for row in json.loads(result.out)["unverified"]
        ]
        assert (result.code, rows, f"note: {text}" in result.err) == (0, [("t", 12, 15, "tombstones")], True)
    verified = run("verify")
    assert (verified.code, f"WARNING: {text}" in verified.out) == (0, True)
    assert "t-0: WARNING: offsets 12 to 14: " in verified.out
    archive.add_topic("other")
    assert "unverified" not in run("verify", "--topic", "other").out
    received = []
    with package.open_archive(archive.url) as opened, caplog.at_level(logging.WARNING):
        assert len(list(opened.read("t", on_unverified=received.append))) == len(list(opened.read("t"))) == 30
    assert [(item.start, item.stop) for item in received] == [(12, 15)]
    assert sum(message.startswith(text) for message in caplog.messages) == 1


@pytest.mark.parametrize(
    ("words", "starts"),
    [
        ("", [0, 22, 40]),
        ("--from-offset 25", [40]),
        ("--to-offset 22", [0]),
        ("--limit 12", [0]),
        ("--limit 13", [0, 22]),
        ("--last 5", [40]),
        ("--last 100", [0, 22, 40]),
        (f"--since {START_MS + 2 * DAY_MS}", [22, 40]),
        (f"--since {START_MS + 3 * DAY_MS}", [40]),
        (f"--until {END_MS}", [0, 22]),
    ],
)
def test_only_the_ranges_that_a_selection_crosses_are_shown(archive, run, words, starts):
    log = add_days(archive, 4)
    archive.put_head(log, log_start=10, begun_at=10, node=1)
    for start, stop in ((0, 10), (3, 5), (22, 25), (40, None)):
        archive.put_unverified(log, start, stop)
    result = run("cat", "t", *words.split())
    lines = [line.replace("from ", "") for line in result.err.splitlines() if "are unverified" in line]
    assert (result.code, [int(line.split()[3]) for line in lines]) == (0, starts)


def test_restore_omits_the_ranges_after_its_cut(archive, run, tmp_path):
    log = add_days(archive, 3)
    for start in (5, 25):
        archive.put_unverified(log, start, start + 1)
    result = run("restore", "--to", tmp_path / "data", "--until", START_MS + DAY_MS, "--json")
    assert [row["start"] for row in json.loads(result.out)["unverified"]] == [5]


@pytest.mark.parametrize("words", [(), ("--deep",)])
@pytest.mark.parametrize(
    ("claim", "fetched_after_ms", "compacted_below", "verdict"),
    [
        ({"mirror": True, "records_unverified": True}, 2 * DAY_MS, ALL_OFFSETS, "OK"),
        ({"mirror": True}, DAY_MS - 1, ALL_OFFSETS, "OK"),
        ({"mirror": True}, DAY_MS, ALL_OFFSETS, "WARNING"),
        ({}, 0, ALL_OFFSETS, "WARNING"),
        ({"mirror": True, "records_unverified": True}, 0, 0, "FAILURE"),
    ],
)
def test_routine_compaction_in_a_mirror(archive, run, words, claim, fetched_after_ms, compacted_below, verdict):
    log = archive.add_topic("t", created_ms=START_MS - fetched_after_ms)
    log.batches += [encode_batch([Record(offset, START_MS, b"k", b"v")], leader_epoch=EPOCH) for offset in (0, 9)]
    archive.upload()
    archive.put_settings(archive.settings_of("t", {}))
    archive.put_head(log, records=2, compacted_below=compacted_below)
    holder = ClaimHolder(directory_id="d", machine_id="m", inode=1)
    fields = {"epoch": EPOCH, "incarnation": AN_ID, "holder": holder, "host": "h", "claimed_ms": 1}
    put_claim(archive.store, archive.keys, OwnerClaim(**fields, **claim))
    assert json.loads(run("verify", "--json", *words).out)["verdict"] == verdict


def test_resumed_restore_repeats_the_findings_about_its_ends(archive, run, tmp_path, monkeypatch):
    early, torn, behind = map(archive.add_topic, ("early", "torn", "behind"))
    for minute in (0, 12, 1, 13):
        early.data(START_MS + minute * MINUTE_MS)
    torn.data(START_MS)
    torn.data(START_MS, producer=(7, 0))
    torn.marker(END_MS, (7, 0))
    behind.data(START_MS)
    archive.upload()
    archive.report(1, early=END_MS, torn=END_MS, behind=START_MS)
    words = "restore", "--no-consistent", "--to", tmp_path / "data", "--until", START_MS + 10 * MINUTE_MS, "--json"

    def fail(_):
        raise RemoteUnavailable("outage")

    with monkeypatch.context() as patch:
        patch.setattr(Restorer, "run", fail)
        assert run(*words).code == 5
    behind.data(START_MS + MINUTE_MS)
    archive.upload()
    archive.report(1, early=END_MS, torn=END_MS, behind=END_MS)
    report = json.loads(run(*words).out)
    notes = [(note["topic"], note["kind"]) for note in report["not_covered"]]
    assert notes == [("behind", "archive_end"), ("early", "early_cut")]
    assert [(row["log_end"], row["torn"]) for row in report["partitions"]] == [(1, False), (1, False), (1, True)]
