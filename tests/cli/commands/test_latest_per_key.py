"""`--latest-per-key` in `tierd cat` and `tierd export`: the state, and every reason for which it may be wrong."""

import json
import re
from functools import partial
from itertools import pairwise
from random import Random

import pytest

from kit.builders import legacy
from kit.builders.plugin_bucket import EPOCH, PartitionBuilder
from kit.builders.schema_records import Registry, frame, upload_topic
from kit.harnesses.cli import tierd
from kit.harnesses.record_outputs import parse_json_lines, read_export, upload, with_position
from kit.harnesses.records import T0_MS, fill_randomly, open_reader, upload_with_tierer
from tierd.base.errors import RemoteUnavailable
from tierd.query.export import exporter
from tierd.query.latest import hash_files, key_scan, shared_keys
from tierd.query.latest.reader import LatestReader
from tierd.query.records import offset_file, segment_reader
from tierd.query.records.selection import Selection
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record


class Topic:
    """A record's timestamp is its offset in seconds after T0_MS."""

    def __init__(self, capsys, root):
        self.bucket = root / "bucket"
        self.out = root / "out"
        self.log = PartitionBuilder("t")
        self.run = partial(tierd, capsys)

    def add(self, text, *, is_uploaded=True):
        """Add a segment with one batch for each word: `a1` sets the key a to 1, and `a` deletes it."""
        start = self.log.end
        for offset, word in enumerate(text.encode().split(), start):
            self.log.batches.append(encode_batch([to_record(offset, word)], leader_epoch=EPOCH))
        if is_uploaded:
            self.upload((start, self.log.end))

    def upload(self, *ranges):
        upload(self.bucket, self.log, *ranges)

    def cat(self, *words):
        return self.run("cat", "t", f"--remote=file:{self.bucket}", "--latest-per-key", *words)

    def state(self, *words):
        return self.cat("-f", "%k%s ", *words).out.strip()

    def export(self, *words, code=0):
        places = (f"--remote=file:{self.bucket}", "--to", self.out, "--format", "jsonl")
        result = self.run("export", "t", *places, "--latest-per-key", "--json", *words)
        assert result.code == code, result.err
        return json.loads(result.out)

    def exported(self):
        return " ".join((item.key + item.value).decode() for item in read_export(self.out))


def to_record(offset, word):
    return Record(offset, T0_MS + 1000 * offset, word[:1], word[1:] or None)


def until(offset):
    return "--until", str(T0_MS + 1000 * offset)


def kinds(summary):
    return {note["kind"] for note in summary["not_covered"]} - {"archive_end"}


def ranges(summary):
    return [(item["start"], item["stop"], item["skipped"]) for item in summary["missing"]]


@pytest.fixture
def topic(capsys, tmp_path):
    return Topic(capsys, tmp_path)


@pytest.fixture
def small_memory(monkeypatch):
    monkeypatch.setattr(key_scan, "_MEMORY_BYTES", 400)
    monkeypatch.setattr(hash_files, "_FILE_BITS", 2)
    monkeypatch.setattr(shared_keys, "_MAX_HASHES", 20)
    monkeypatch.setattr(key_scan, "_CHUNK_OFFSETS", 3)
    monkeypatch.setattr(offset_file, "_MEMORY_BYTES", 16)


@pytest.mark.slow
@pytest.mark.usefixtures("small_memory")
@pytest.mark.parametrize("seed", range(3))
def test_state_is_the_table_of_the_committed_records(topic, monkeypatch, seed):
    monkeypatch.setattr(segment_reader, "_BLOCK_BYTES", 2000)
    random = Random(seed)
    committed = []
    for partition in range(3):
        log = PartitionBuilder("t", partition, topic.log.topic_id)
        _, records, starts = fill_randomly(log, random, 40)
        upload(topic.bucket, log, *pairwise([0, *starts[8::8], log.end]))
        committed += with_position("t", partition, records)
    for stop in (30, 70, 1000):
        last = {(item.key, item.partition): item for item in committed if item.timestamp < T0_MS + 1000 * stop}
        latest_ms = {key: max(item.timestamp for item in last.values() if item.key == key) for key, _ in last}
        winners = [item for item in last.values() if item.key is not None and item.timestamp == latest_ms[item.key]]
        expected = [item for item in committed if item.value is not None and any(item is one for one in winners)]
        is_ambiguous = any(sum(item.key == one.key for one in winners) > 1 for item in expected)
        result = topic.cat("--json", *until(stop))
        assert (result.code, parse_json_lines(result.out)) == (is_ambiguous, expected)
        assert result.err.count("keys are in several partitions") == is_ambiguous
        assert "records without a key are left out" in result.err
        assert sorted(parse_json_lines(topic.cat("--json", "--order=time", *until(stop)).out)) == expected


@pytest.mark.usefixtures("small_memory")
def test_table_that_spills_over_several_levels_keeps_the_last_offset_of_each_key():
    random = Random(1)
    entries = [(b"%d" % random.randrange(300), random.choice([n, n, key_scan.TOMBSTONE])) for n in range(2000)]
    entries += [(bytes(1000), 2000), (bytes(1001), 2001)]  # each is larger than the memory
    table = key_scan.KeyTable()
    for at in range(0, len(entries), 7):
        table.add(*zip(*entries[at : at + 7], strict=True))
        assert len(table._offsets) < 10
    keys = []
    assert [offset for chunk in table.finish(keys.extend) for offset in chunk] == sorted(
        {*dict(entries).values()} - {-1}
    )
    assert sorted(keys) == sorted(dict(entries))
    table.close()


@pytest.mark.usefixtures("small_memory")
def test_unusable_temporary_directory_is_an_error(topic, monkeypatch, tmp_path):
    topic.add("a1 b1 c1 d1")
    monkeypatch.setattr(hash_files, "choose_scratch_parent", lambda: tmp_path / "absent")
    result = topic.cat()
    assert (result.code, result.out) == (1, "")
    assert "set TMPDIR" in result.err


def test_ranges_choose_the_state_and_other_filters_apply_to_it(topic):
    topic.add("a1 b1 c1")
    topic.add("a2 b d1 b3 c")
    assert topic.state() == "a2 d1 b3"
    assert topic.state(*until(5)) == topic.state("--to-offset", "5") == "c1 a2"
    assert topic.state("--since", str(T0_MS + 5000)) == "d1 b3"
    assert topic.state("--grep", "1") == topic.state("--where", "value == '1'") == "d1"
    assert (topic.state("--key", "a"), topic.state("--key", "c")) == ("a2", "")
    assert (topic.state("--limit", "1"), topic.state("--last", "2")) == ("a2", "d1 b3")
    assert topic.cat("--isolation", "read_uncommitted").code == 2


def test_segments_without_a_latest_record_are_read_once(topic, monkeypatch):
    for text in ("a1 b1", "a2", "a3"):
        topic.add(text)
    bases = []
    events = segment_reader.SegmentReader.events
    monkeypatch.setattr(
        segment_reader.SegmentReader,
        "events",
        lambda self, *rest: bases.append(self._read.start) or events(self, *rest),
    )
    assert (topic.state(), bases) == ("b1 a3", [0, 2, 3, 0, 3])


@pytest.mark.parametrize("words", [(), ("--order", "time"), ("--limit", "1"), ("--last", "1")])
def test_gap_is_reported_once_however_little_is_printed(topic, words):
    topic.add("a1 b1")
    topic.add("a", is_uploaded=False)
    topic.add("c1 d1")
    result = topic.cat(*words)
    assert (result.code, result.err.count("cannot read offset 2")) == (1, 1)
    assert "any key of this partition may be missing or outdated" in result.err


@pytest.mark.parametrize("words", [(), ("--order", "time")])
def test_replaced_record_between_missing_ones_is_not_reported(topic, words):
    topic.log.data(T0_MS, producer=(1, 0))
    topic.add("a1", is_uploaded=False)
    topic.log.data(T0_MS, producer=(1, 0), sequence=1)
    topic.add("b1", is_uploaded=False)
    topic.upload((0, 4))
    topic.log.marker(T0_MS, (1, 0))
    topic.add("a2")
    assert re.findall(r"cannot read offsets? (\d+)", topic.cat(*words).err) == ["0", "2", "4"]


def test_export_writes_nothing_of_a_partition_until_its_gaps_are_filled(topic):
    topic.add("a1 b1")
    topic.add("a", is_uploaded=False)
    topic.add("c1")
    topic.add("b", is_uploaded=False)
    topic.add("d1")
    assert (ranges(topic.export(code=1)), topic.exported()) == ([(2, 3, False), (4, 5, False)], "")
    topic.upload((2, 3))
    assert (ranges(topic.export(code=1)), topic.exported()) == ([(4, 5, False)], "")
    topic.upload((4, 5))
    assert (ranges(topic.export()), topic.exported()) == ([], "c1 d1")


@pytest.mark.parametrize(("written", "is_filled"), [(0, False), (1, False), (1, True)])
def test_skipped_gap_is_recorded_before_the_records_that_it_may_replace(topic, monkeypatch, written, is_filled):
    monkeypatch.setattr(exporter, "CHECKPOINT_INTERVAL_MS", 0)
    topic.add("a1")
    topic.add("b1")
    topic.add("a2", is_uploaded=False)
    topic.add("c1")
    add_block = exporter.Exporter._add_block

    def fail_at_next_record(self, block):
        if block.records and block.records.offsets[0] == written:
            raise RemoteUnavailable("interrupted")
        add_block(self, block)

    with monkeypatch.context() as patch:
        patch.setattr(exporter.Exporter, "_add_block", fail_at_next_record)
        topic.export("--skip-missing", code=5)
    assert topic.exported() == "a1" * written
    if is_filled:
        topic.upload((2, 3))
    assert (ranges(topic.export("--skip-missing", code=1)), topic.exported()) == ([(2, 3, True)], "a1 b1 c1")


def test_repeated_export_keeps_the_end_offsets_of_its_first_run(topic):
    topic.add("a1 b1")
    assert kinds(topic.export()) == set()
    topic.add("a2 b")
    added = PartitionBuilder("t", 1, topic.log.topic_id)
    added.data(T0_MS)
    upload(topic.bucket, added, (0, 1))
    summary = topic.export()
    assert (topic.exported(), kinds(summary)) == ("a1 b1", {"fixed_end"})
    assert summary["not_covered"][-1]["partitions"] == [0, 1]


def test_repeated_export_still_notes_the_open_transaction_at_its_end(topic):
    topic.add("a1")
    topic.log.data(T0_MS, producer=(1, 0))
    topic.upload((1, 2))
    assert kinds(topic.export()) == kinds(topic.export()) == {"open_transaction"}


def test_export_fails_if_the_archive_has_lost_the_end_of_its_state(topic):
    topic.add("a1")
    topic.add("b1", is_uploaded=False)
    topic.add("a2")
    topic.export(code=1)
    topic.upload((1, 2))
    for path in topic.bucket.rglob(f"{2:020}-*"):
        path.unlink()
    assert (ranges(topic.export(code=1)), topic.exported()) == ([(2, 3, False)], "")


def test_lost_start_fails_unless_the_selection_begins_later(topic):
    topic.add("a1 b1", is_uploaded=False)
    topic.add("b2")
    topic.add("c1")
    result = topic.cat()
    assert result.code == 1
    assert "tierd: the archive of t-0 starts at offset 2; keys that were last written earlier" in result.err
    assert topic.cat("--since", str(T0_MS + 1000)).code == 1
    assert topic.cat("--since", str(T0_MS + 3000)).code == topic.cat("--from-offset", "2").code == 0


@pytest.mark.parametrize("removed", ["batch", "record"])
def test_compaction_before_the_end_of_the_range_fails_every_run(topic, removed):
    first = [[to_record(0, b"x1")], [to_record(1, b"y1")], [to_record(2, b"z1")]]
    kept = [to_record(4, b"b1")] if removed == "batch" else [to_record(3, b"c1"), to_record(5, b"b1")]
    topic.log.batches += [encode_batch(records, leader_epoch=EPOCH) for records in (*first, kept)]
    topic.upload((0, topic.log.end))
    topic.add("a2 d1")
    assert topic.cat().code == topic.cat(*until(100)).code == 0
    result = topic.cat("--to-offset", "6")
    assert (result.code, "tierd: t-0: compaction may have removed records" in result.err) == (1, True)
    assert kinds(topic.export(*until(6), code=1)) == kinds(topic.export(*until(6), code=1)) == {"compacted_state"}


def test_partition_with_an_unknown_end_is_held_back(topic):
    topic.add("a1 b1")
    topic.add("a2")
    max(topic.bucket.rglob("*.rsm-manifest")).write_text("{}")
    assert topic.cat().err.count("cannot read offsets from 2 on") == 1
    assert (ranges(topic.export(code=1)), topic.exported()) == ([(2, None, False)], "")
    assert (ranges(topic.export("--skip-missing", code=1)), topic.exported()) == ([(2, None, False)], "a1 b1")


def test_key_index_does_not_hide_the_compaction(topic):
    topic.add("x1 " * 200)
    topic.log.batches.append(encode_batch([to_record(201, b"y1")], leader_epoch=EPOCH))  # a1 was at offset 200
    topic.upload((200, 202))
    topic.add("z1 z2")
    topic.add("a2")
    assert topic.run("index", "t", f"--remote=file:{topic.bucket}").code == 0
    result = topic.cat("--key", "a", "--to-offset", "204")
    assert (result.code, result.out, "t-0: compaction" in result.err) == (1, "", True)


@pytest.mark.parametrize(("first_kept", "expected"), [(2, []), (4, ["compacted_state"])])
def test_segment_that_has_lost_all_its_earlier_records_is_noticed(tmp_path, first_kept, expected):
    def encode(offsets):
        return b"".join(encode_batch([to_record(n, b"a1")], leader_epoch=EPOCH) for n in offsets)

    segments = {0: encode(range(2)), 2: encode(range(first_kept, 6)), 6: b""}
    bucket = upload_with_tierer(tmp_path, PartitionBuilder("t").topic_id, segments)
    with open_reader(bucket, tmp_path) as archive:
        reader = archive.read("t", Selection(latest_per_key=True, until_ms=T0_MS + 1000 * min(first_kept, 3)))
        assert [read.start for read in reader.plans[0].reads] == [0]
        reader.prepare()
        assert [note.kind for note in reader.not_covered() if note.kind.is_warning] == expected


def test_old_message_sets_are_not_taken_for_compaction(tmp_path):
    segments = {0: b"".join(legacy.message_set(1, 1, legacy.numbered(range(n, n + 3))) for n in (0, 3, 6)), 9: b""}
    with open_reader(upload_with_tierer(tmp_path, PartitionBuilder("t").topic_id, segments), tmp_path) as archive:
        reader = archive.read("t", Selection())
        assert sum(len(block.records) for block in reader.events()) == 9
        assert reader.compacted_partitions == set()


def test_keys_that_cannot_be_decoded_fail_every_run(topic):
    registry = Registry()
    registry.register("t-key", '"int"')
    upload_topic(topic.bucket, "_schemas", registry.records)
    upload_topic(topic.bucket, "t", [(frame(1, b"\x02"), b"old"), (frame(2, b"\x02"), None), (frame(3, b""), b"x")])
    result = topic.cat("--decode")
    assert (result.code, result.err.count("cannot decode the key")) == (1, 2)
    assert "could not decode 2 keys or values" in result.err
    assert "tierd: t-0: keys that cannot be decoded are compared as bytes" in result.err
    assert kinds(topic.export("--decode", code=1)) == kinds(topic.export("--decode", code=1)) == {"undecodable_keys"}


def upload_partitions(topic, *texts):
    for partition, text in enumerate(texts):
        log = PartitionBuilder("t", partition, topic.log.topic_id)
        records = (to_record(offset, word) for offset, word in enumerate(text.encode().split()))
        log.batches += [encode_batch([item], leader_epoch=EPOCH) for item in records]
        upload(topic.bucket, log, (0, log.end))


@pytest.mark.parametrize(
    ("texts", "state", "ambiguous"),
    [
        (("a1 b1 a2", "c1 d", "e1"), "b1 a2 c1 e1", None),
        (("a1 b1", "c1", "d1 a2"), "b1 c1 d1 a2", None),
        (("b1 a1", "a2"), "b1 a1", None),
        (("a1 b1", "c1 d1 b"), "a1 c1 d1", None),
        (("a1 b", "c1 d1 b2"), "a1 c1 d1 b2", None),
        (("a b1", "a"), "b1", None),
        (("a1", "a2", "c1 a3"), "c1 a3", None),
        (("a1 b1", "c1", "a2"), "a1 b1 c1 a2", [0, 2]),
        (("a1 b1", "c1 b", "d1"), "a1 b1 c1 d1", [0, 1]),
    ],
)
def test_latest_timestamp_decides_among_partitions_and_a_tie_fails_every_run(topic, texts, state, ambiguous):
    upload_partitions(topic, *texts)
    code = 1 if ambiguous else 0
    assert (topic.cat().code, topic.state()) == (code, state)
    assert topic.state("--where", "value == '1'").split() == [word for word in state.split() if word[1] == "1"]
    assert topic.cat("--partition", "0").code == 0
    for summary in (topic.export(code=code), topic.export(code=code)):
        notes = [note["partitions"] for note in summary["not_covered"] if note["kind"] == "moved_keys"]
        assert (notes, summary["complete"]) == ([ambiguous] if ambiguous else [], not ambiguous)
    assert topic.exported() == state


def test_resumed_export_compares_with_the_partitions_that_it_has_finished(topic, monkeypatch):
    upload_partitions(topic, "x1 a2", "a1 b1")
    original = LatestReader.read_partition

    def stop_at_second(reader, plan, *arguments, **options):
        return iter(()) if plan.log.partition else original(reader, plan, *arguments, **options)

    with monkeypatch.context() as patched:
        patched.setattr(LatestReader, "read_partition", stop_at_second)
        topic.export()
    assert topic.exported() == "x1 a2"
    topic.export()
    assert topic.exported() == "x1 a2 b1"


def test_export_holds_back_the_partitions_that_share_keys_with_one_that_has_a_gap(topic):
    topic.add("a1")
    topic.add("b2", is_uploaded=False)
    topic.add("c1")
    other = PartitionBuilder("t", 1, topic.log.topic_id)
    other.batches += [encode_batch([to_record(0, b"b1"), to_record(1, b"a2")], leader_epoch=EPOCH)]
    upload(topic.bucket, other, (0, 2))
    assert topic.export(code=1)["records"] == 0
    topic.upload((1, 2))
    topic.export()
    assert topic.exported() == "b2 c1 a2"


@pytest.mark.parametrize(("word", "code"), [("b2", 1), ("d2", 0)], ids=["shared", "own"])
def test_export_reports_a_shared_key_that_a_gap_had_hidden(topic, word, code):
    topic.add("a1")
    topic.add(word, is_uploaded=False)
    topic.add("c1")
    other = PartitionBuilder("t", 1, topic.log.topic_id)
    other.batches.append(encode_batch([to_record(0, b"b1")], leader_epoch=EPOCH))
    upload(topic.bucket, other, (0, 1))
    assert topic.export(code=1)["records"] == 1
    topic.upload((1, 2))
    for _ in range(2):
        assert kinds(topic.export(code=code)) == ({"moved_keys"} if code else set())
    assert topic.exported() == f"a1 {word} c1 b1"


@pytest.mark.usefixtures("small_memory")
def test_hashes_that_spill_over_several_levels_show_the_partitions_that_share_one():
    table = shared_keys.SharedKeys()
    for partition, numbers in enumerate([range(300), range(300, 600), range(599, 900), range(900, 999)]):
        for number in numbers:
            table.add(partition, {b"%d" % number: 0})
            assert table._count <= 20
    assert table.finish() == {1, 2}
    table.close()


def test_keys_that_differ_only_in_an_unknown_protobuf_field_stay_apart(topic, tmp_path):
    (schema := tmp_path / "key.proto").write_text('syntax = "proto3"; message K { int32 id = 1; }')
    upload_topic(topic.bucket, "t", [(b"\x08\x01\x10\x01", b"a"), (b"\x08\x01\x10\x02", b"b")])
    result = topic.cat("--key-schema", schema, "-f", "%s")
    assert (result.code, result.out) == (1, "ab")
    assert "are compared as bytes" in result.err
    assert "left out fields that the schema does not define in 2 keys" in result.err
