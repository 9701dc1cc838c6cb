"""The notes about what the archive does not cover: one wording in every command, and none if it covers everything."""

import json
import logging
from dataclasses import replace

import pytest

import tierd as package
from kit.builders.plugin_bucket import EPOCH
from kit.builders.watch_archive import MINUTE_MS, START_MS, WatchArchive
from kit.harnesses.cli import tierd
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.model import WATCH
from tierd.daemon.offline.retention import preview_bucket
from tierd.reader.inventory.bucket_inventory import open_inventory
from tierd.remote.format.node_reports import StoppedTopic, put_node, read_node
from tierd.remote.format.topic_files import next_history_id
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

END_MS = START_MS + 20 * MINUTE_MS
END_NOTE = (
    "note: the archive of ord-0 ends at 2023-11-14 22:33:20 UTC, before offset 3; any later records have not been"
)


@pytest.fixture
def archive(tmp_path):
    return WatchArchive(tmp_path / "bucket")


def add_topic(archive, name, *minutes):
    """Archive one record at each of these minutes. A later call with the same name creates the topic again."""
    log = archive.add_topic(name, created_ms=START_MS + minutes[0] * MINUTE_MS)
    for minute in minutes:
        log.append_ms[log.data(START_MS + minute * MINUTE_MS) + 1] = START_MS + minute * MINUTE_MS
    log.upload(archive.store, (0, log.end))
    return log


def run_all(capsys, archive, folder, topic="ord"):
    """Return the notes of each command in JSON. All must have printed the same ones on stderr."""
    commands = {
        "ls": ["ls", topic],
        "export": ["export", topic, "--format=jsonl", "--to", folder / "out"],
        "restore": ["restore", "--no-consistent", "--topic", topic, "--to", folder / "data"],
    }
    results = [tierd(capsys, *words, "--json", "--remote", archive.url) for words in commands.values()]
    (notes,) = {json.dumps(json.loads(result.out)["not_covered"]) for result in results}
    notes, received = json.loads(notes), []
    expected = "".join(f"note: {note['message']}\n" for note in notes)
    for result in (*results, tierd(capsys, "cat", topic, "--remote", archive.url)):
        assert (result.code, result.err) == (0, expected)
    with package.open_archive(archive.url) as opened:
        list(opened.read(topic, on_not_covered=received.append))
    assert [note.message for note in received] == [note["message"] for note in notes]
    return notes


def test_every_earlier_topic_of_the_name_is_noted(capsys, archive, tmp_path):
    first, second, _ = (add_topic(archive, "ord", minute) for minute in (0, 10, 20))
    notes = run_all(capsys, archive, tmp_path)
    earlier = [f"ord.{first.topic_id}", f"ord.{second.topic_id}", "ord"]
    assert [(note["kind"], note["topic"]) for note in notes] == [
        *zip(("earlier_topic", "earlier_topic", "archive_end"), earlier, strict=True)
    ]
    recent = tierd(capsys, "cat", "ord", "--since", START_MS + 5 * MINUTE_MS, "--remote", archive.url).err
    assert [name in recent for name in earlier[:2]] == [False, True]
    for words in (["ls"], ["restore", "--dry-run", "--to", tmp_path / "all"], ["cat", earlier[1]]):
        assert "earlier topic" not in tierd(capsys, *words, "--remote", archive.url).err


def test_a_refetched_topic_is_not_called_deleted_and_its_older_offsets_are_named(capsys, archive, tmp_path):
    old = add_topic(archive, "ord", 0, 1, 2)
    new = archive.add_topic("ord", created_ms=END_MS, topic_id=next_history_id(old.topic_id))
    for _ in range(4):
        new.data(END_MS)
    new.upload(archive.store, (2, 4))
    archive.put_head(new, log_start=2)
    note = (
        "topic ord was fetched again by `tierd refetch`; records that the source had lost or deleted by then, such as "
        f"offsets 0 to 1 of ord-0, are only in ord.{old.topic_id}"
    )
    assert run_all(capsys, archive, tmp_path)[0]["message"] == note
    for words in (["ls"], ["restore", "--dry-run", "--to", tmp_path / "all"]):
        result = tierd(capsys, *words, "--remote", archive.url)
        assert note in result.err
        assert "replaced by `tierd refetch`" in result.out.lower()
        assert "deleted" not in result.out.lower().replace(str(tmp_path), "")


@pytest.mark.parametrize(
    ("words", "is_noted"),
    [
        ("", True),
        ("--key absent", True),
        (f"--since {END_MS + 1}", True),
        (f"--until {END_MS + 1}", True),
        (f"--until {END_MS}", False),
        ("--to-offset 4", True),
        ("--to-offset 3", False),
        ("--limit 4", True),
        ("--limit 3", False),
    ],
)
def test_end_is_noted_if_the_selection_reaches_past_it(capsys, archive, words, is_noted):
    add_topic(archive, "ord", 0, 1, 2)
    archive.report(1, ord=END_MS)
    result = tierd(capsys, "cat", "ord", *words.split(), "--remote", archive.url)
    assert (result.code, result.err) == (0, f"{END_NOTE} uploaded\n" * is_noted)


@pytest.mark.parametrize(("last_minute", "is_stopped"), [(20, True), (21, False)])
def test_later_segment_resumes_notes_and_retention_alike(capsys, archive, tmp_path, last_minute, is_stopped):
    """No report has a recovery point, so only the segment shows that the topic is archived again."""
    log = add_topic(archive, "ord", 0, last_minute)
    archive.report(1)
    stopped = StoppedTopic(topic="ord", topic_id=log.topic_id, reason="excluded", seen_ms=END_MS)
    put_node(archive.store, archive.keys, replace(read_node(archive.store, archive.keys, 1), stopped_topics=(stopped,)))
    assert ("no longer archived" in tierd(capsys, "ls", "ord", "--remote", archive.url).err) is is_stopped
    settings = load(CommandLineOptions(state=tmp_path / "s", remote=archive.url, sets=("topics.ord.retention.ms=1d",)))
    with open_inventory(settings, archive.url) as inventory:
        previews = preview_bucket(settings.model_copy(update={"mode": WATCH}), inventory, 0, None)["partitions"]
    assert len(previews) == (not is_stopped)


def test_stopped_topic_is_noted_until_it_is_archived_again(capsys, archive, tmp_path):
    log = add_topic(archive, "ord", 0, 1, 2)
    archive.report(1, ord=END_MS)
    stopped = StoppedTopic(topic="ord", topic_id=log.topic_id, reason="cleanup.policy=compact", seen_ms=END_MS + 60_000)
    report = replace(read_node(archive.store, archive.keys, 1), stopped_topics=(stopped,), written_ms=stopped.seen_ms)
    put_node(archive.store, archive.keys, report)
    (note,) = run_all(capsys, archive, tmp_path)
    assert (note["kind"], note["time_ms"]) == ("archiving_stopped", END_MS)
    assert (
        "still existed at 2023-11-14 22:34:20 UTC, but was no longer archived (cleanup.policy=compact)"
        in note["message"]
    )
    assert "topic ord is no longer archived" in tierd(capsys, "status", "--remote", archive.url).out
    archive.report(2, ord=END_MS + 120_000)
    assert [note["kind"] for note in run_all(capsys, archive, tmp_path / "later")] == ["archive_end"]


def test_segment_written_while_the_clock_was_ahead_covers_no_time(capsys, archive):
    add_topic(archive, "ord", 0, 200 * 365 * 24 * 60)
    archive.report(1, ord=END_MS)
    result = tierd(capsys, "cat", "ord", "--until", END_MS + MINUTE_MS, "--remote", archive.url)
    assert "the archive of ord-0 ends at 2023-11-14 22:33:20 UTC" in result.err


def test_python_api_logs_the_notes_by_default(archive, caplog):
    add_topic(archive, "ord", 0)
    with package.open_archive(archive.url) as opened, caplog.at_level(logging.WARNING):
        assert len(list(opened.read("ord"))) == len(opened.topics()) == 1
    assert [message.partition(" ends ")[0] for message in caplog.messages] == ["the archive of ord-0"] * 2


FAR_MS = START_MS * 1000


@pytest.mark.parametrize(
    ("segments", "end", "older_last"),
    [
        ([[[0], [FAR_MS], [1], [2]], [[11]]], 4, None),
        ([[[0], [FAR_MS], [1], [2], [11]]], 4, None),
        ([[[0, FAR_MS, 1], [2], [11]]], 4, None),
        ([[[0], [1], [12], [2]], [[11], [13]]], 4, None),  # only three minutes after the end time
        ([[[0], [FAR_MS], [11]]], 1, None),  # nothing shows when it was appended
        ([[[0], [12], [1], [2], [13]]], 1, 3),  # a possible timestamp
        ([[[0], [1, 12, 2], [13]]], 1, 3),
    ],
)
def test_misdated_record_does_not_end_a_restore_silently(capsys, archive, tmp_path, segments, end, older_last):
    """Each segment is a list of batches, with the minute of each record. Its last batch shows its append time."""
    log = archive.add_topic("fut")
    for batches in segments:
        base = log.end
        for minutes in batches:
            times = [minute if minute == FAR_MS else START_MS + minute * MINUTE_MS for minute in minutes]
            records = [Record(log.end + n, at, None, b"v") for n, at in enumerate(times)]
            log.batches.append(encode_batch(records, leader_epoch=EPOCH))
        log.append_ms[log.end] = times[-1]
        log.upload(archive.store, (base, log.end))
    archive.report(1, fut=END_MS)
    where = "--until", START_MS + 10 * MINUTE_MS, "--remote", archive.url
    result = tierd(capsys, "restore", "--no-consistent", "--to", tmp_path / "data", "--json", *where)
    report = json.loads(result.out)
    assert (result.code, report["partitions"][0]["log_end"]) == (0, end)
    assert any("dated after --until" in note for note in report["notes"]) == (end == 4)
    assert [note["kind"] for note in report["not_covered"]] == ["early_cut"] * (older_last is not None)
    if older_last is not None:
        assert f"left out up to offset {older_last}" in result.err
    elif end == 4:
        assert tierd(capsys, "cat", "fut", "--max-lateness", "1s", *where).out.count("\n") == 3


def test_export_continues_by_topic_id(capsys, archive, tmp_path):
    old = add_topic(archive, "ord", 0, 1)
    words = "--format=jsonl", "--to", tmp_path / "out", "--remote", archive.url
    assert tierd(capsys, "export", f"ord.{old.topic_id}", *words, "--dry-run").code == 0
    assert tierd(capsys, "export", "ord", *words).code == 0
    old.append_ms[old.data(START_MS + 2 * MINUTE_MS) + 1] = START_MS + 2 * MINUTE_MS
    old.upload(archive.store, (2, 3))
    add_topic(archive, "ord", 10)
    refused = tierd(capsys, "export", "ord", *words)
    assert (refused.code, f"`tierd export ord.{old.topic_id}`" in refused.err) == (4, True)
    assert tierd(capsys, "export", f"ord.{old.topic_id}", *words).code == 0
    rows = [
        json.loads(line) for path in sorted((tmp_path / "out").glob("part-*")) for line in path.read_text().splitlines()
    ]
    assert [(row["topic"], row["offset"]) for row in rows] == [("ord", 0), ("ord", 1), ("ord", 2)]


def test_earlier_topic_with_a_long_name_is_restored_under_a_valid_one(capsys, archive, tmp_path):
    old, _ = (add_topic(archive, "n" * 240, minute) for minute in (0, 10))
    result = tierd(capsys, "restore", "--to", tmp_path / "data", "--json", "--remote", archive.url)
    names = {row["topic"] for row in json.loads(result.out)["partitions"]}
    assert (result.code, names) == (0, {"n" * 240, f"{'n' * 226}.{old.topic_id}"})
    assert {path.name for path in (tmp_path / "data").glob("n*")} == {f"{name}-0" for name in names}


def test_creation_time_of_an_imported_topic_does_not_cover_older_records(capsys, archive):
    archive.add_topic("ord", created_ms=END_MS, adopted=True)
    result = tierd(capsys, "cat", "ord", "--until", START_MS, "--remote", archive.url)
    assert "the archive of ord-0 ends at an unknown time" in result.err
