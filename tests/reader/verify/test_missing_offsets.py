"""Offsets without a record inside committed segments: `verify` and `restore` report them, with the right verdict.

The tierer copies each segment with the offsets up to the next file name, which is also what earlier imports wrote.
"""

import json
import struct
from dataclasses import replace

import pytest

from kit.builders import legacy
from kit.builders.plugin_bucket import PartitionBuilder
from kit.builders.remote_log import content
from kit.fakes.local_tier import view_of
from kit.harnesses.cli import tierd
from kit.harnesses.own_tierer import KEYS, SETTINGS, run_identity, run_with_tierer
from kit.harnesses.verify import DEEP, FRESH, VerifyHarness, reasons, topic_of, verdicts
from tierd.base.errors import UsageError
from tierd.base.ids import Uuid
from tierd.reader.verify.findings import Verdict
from tierd.remote.crc import crc32c
from tierd.remote.format.heads import ALL_OFFSETS, HEAD, read_head
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.records import Record
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.state.producer_state import ProducerStateManager, apply_batch
from tierd.tiering.fetch.extents import ReaderOptions
from tierd.tiering.fetch.remote_reader import RemoteReader
from tierd.tiering.repair.checker import verify_content

OK, WARNING, FAILURE = Verdict
COMPACT = replace(SETTINGS, cleanup_policy=frozenset({"compact"}), tierd_archive_max_age_ms=0)


def v2(offset):
    return encode_batch([Record(offset, legacy.T0_MS + 1000 * offset, b"k", b"v")], leader_epoch=0)


def write_partition(root, segments):
    """Write `t-0` with the given {base: log bytes} and an empty active segment at 30. The copier builds indexes."""
    directory = root / "data" / "t-0"
    directory.mkdir(parents=True)
    (directory / "partition.metadata").write_text(f"version: 0\ntopic_id: {Uuid(b't' * 16)}")
    for base, log in (segments | {30: b""}).items():
        (directory / f"{base:020}.log").write_bytes(log)
    return directory


def write_without(root, missing, *, bases=(0, 10, 20)):
    """Offsets 0 to 29 without *missing*."""
    stops = (*bases[1:], 30)
    logs = {
        b: b"".join(v2(n) for n in range(b, stop) if n not in missing) for b, stop in zip(bases, stops, strict=True)
    }
    return write_partition(root, logs)


def write_indexes_of_truncated_segment(directory, *, offset_index):
    """The indexes of segment 10 as they were while it had all its records."""
    (directory / f"{10:020}.timeindex").write_bytes(struct.pack(">qi", legacy.T0_MS + 19_000, 9))
    (directory / f"{10:020}.index").write_bytes(struct.pack(">ii", 8, 8 * len(v2(0))) if offset_index else b"")


async def archive(harness, directory, *, settings=SETTINGS, lost=(), **topic):
    view = replace(view_of(directory, settings), lost=lost, cleaned_to=30 if settings.compacted else None)
    harness.local.views[view.id] = view
    await harness.open(run_identity(), topics=(topic_of(view, **topic),))
    await harness.copy()
    return view


def problems(harness, level):
    return [
        found for found in verdicts(VerifyHarness(Bucket(harness.store, KEYS, "memory:"))(level)) if found[0] is not OK
    ]


def restore(harness, capsys):
    """Restore from a `file:` copy of the bucket; returns the exit code and the partition's report."""
    for info in harness.store.list(KEYS.prefix):
        path = harness.root / "bucket" / info.key.removeprefix(KEYS.prefix)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(harness.store.get(info.key))
    ended = tierd(
        capsys, "restore", "--json", "--remote", f"file:{harness.root / 'bucket'}", "--to", harness.root / "r"
    )
    return ended.code, json.loads(ended.out)["partitions"][0]


SHAPES = {
    "start of a segment": (range(10, 13), (0, 10, 20), (10, 20)),
    "middle of a segment": (range(13, 16), (0, 10, 20), (10, 20)),
    "end of a segment": (range(14, 20), (0, 10, 20), (10, 20)),
    "end of the last segment": (range(27, 30), (0, 10, 20), (20, 30)),
    "empty segment": (range(10, 20), (0, 10, 20), (10, 20)),
    "skipped segment": (range(10, 20), (0, 20), (0, 20)),
}
POLICIES = {
    "unknown policy": ({"adopted": True}, WARNING),
    "explicit delete": ({"adopted": True, "cleanup_policy": "delete"}, FAILURE),
    "created with the default policy": ({"adopted": False}, FAILURE),
}


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("policy", POLICIES)
def test_verdict_depends_on_the_recorded_policy(tmp_path, capsys, shape, policy):
    (missing, bases, segment), (topic, verdict) = SHAPES[shape], POLICIES[policy]

    async def work(harness):
        await archive(harness, write_without(tmp_path, missing, bases=bases), **topic)
        assert problems(harness, DEEP) == [(verdict, missing.start, missing.stop)]
        assert problems(harness, FRESH) == [(verdict, *segment)]
        code, partition = restore(harness, capsys)
        reported = partition["lost" if verdict is FAILURE else "warnings"]
        assert code == (1 if verdict is FAILURE else 0)
        assert [(item["start"], item["stop"]) for item in reported] == [(missing.start, missing.stop)]
        assert len(list((tmp_path / "r" / "t-0").glob("*.log"))) >= len(bases), "the remaining records are restored"
        assert (tmp_path / "r" / "cleaner-offset-checkpoint").exists() is (verdict is WARNING)

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("offset_index", [False, True], ids=["indexes copied", "indexes rebuilt"])
@pytest.mark.parametrize("topic", [{}, {"cleanup_policy": "compact"}], ids=["unknown policy", "compacted"])
def test_source_indexes_prove_a_truncation(tmp_path, capsys, offset_index, topic):
    async def work(harness):
        directory = write_without(tmp_path, range(14, 20))
        write_indexes_of_truncated_segment(directory, offset_index=offset_index)
        view = await archive(harness, directory, **topic)
        assert problems(harness, FRESH) == [(FAILURE, 14, 20)]

        # Heads of earlier versions do not record the loss.
        head = read_head(harness.store, KEYS, "t", view.id.topic_id, 0).head
        HEAD.put(harness.store, KEYS.head("t", view.id.topic_id, 0), replace(head, lost=()))
        assert problems(harness, DEEP) == [(FAILURE, 14, 20)]
        assert problems(harness, FRESH) == [(FAILURE, 10, 20)]
        assert restore(harness, capsys)[0] == 1
        row = harness.catalog.segments(view.id)[1]
        assert verify_content(harness.tierer.context.bucket, row) == [], (
            "uploading the same segment again would repair nothing"
        )

    run_with_tierer(tmp_path, work)


def test_source_indexes_prove_that_an_empty_segment_had_records(tmp_path):
    async def work(harness):
        directory = write_without(tmp_path, range(10, 20))
        write_indexes_of_truncated_segment(directory, offset_index=False)
        view = await archive(harness, directory)
        await harness.tierer.retention.evict_now(view.id)
        await harness.tierer.publish_head(view.id)
        assert problems(harness, DEEP) == problems(harness, FRESH) == [(FAILURE, 10, 20)]

    run_with_tierer(tmp_path, work)


def test_loss_known_to_the_broker_fails_until_it_is_accepted(tmp_path, capsys):
    async def work(harness):
        await archive(harness, write_without(tmp_path, range(14, 20)), lost=((14, 20),))
        assert problems(harness, DEEP) == problems(harness, FRESH) == [(FAILURE, 14, 20)]
        accept = harness.tierer.gaps.accept
        for start, stop in ((13, 20), (0, 3)):
            with pytest.raises(UsageError):
                await accept("t", 0, start, stop, who="ada", why="too many", dry=False)
        await accept("t", 0, 14, 20, who="ada", why="disk failure", dry=False)
        assert problems(harness, DEEP) == problems(harness, FRESH) == [(WARNING, 14, 20)]
        code, partition = restore(harness, capsys)
        assert (code, [item["accepted"] for item in partition["lost"]]) == (0, [True])

    run_with_tierer(tmp_path, work)


def test_topic_that_was_compacted_earlier_does_not_fail(tmp_path):
    async def work(harness):
        view = await archive(harness, write_without(tmp_path, {3, 4, 15, 29}), settings=COMPACT, adopted=False)

        def compacted_below():
            return read_head(harness.store, KEYS, "t", view.id.topic_id, 0).head.compacted_below

        assert compacted_below() == ALL_OFFSETS
        assert problems(harness, DEEP) == problems(harness, FRESH) == [(WARNING, 0, 30)]
        harness.catalog.set_topic(topic_of(view, adopted=False, cleanup_policy="delete"))
        harness.local.set(view.id, settings=SETTINGS, cleaned_to=None)
        await harness.tierer.publisher.tick()
        assert problems(harness, DEEP) == [(WARNING, 0, 30)]
        harness.catalog.mark_head_dirty(view.id)
        await harness.tierer.publisher.tick()
        assert compacted_below() == 30
        assert problems(harness, DEEP) == problems(harness, FRESH) == [(WARNING, 0, 30)]

    run_with_tierer(tmp_path, work)


def test_offsets_below_the_log_start_are_not_missing(tmp_path):
    async def work(harness):
        view = await archive(harness, write_without(tmp_path, range(3)), adopted=False)
        head = read_head(harness.store, KEYS, "t", view.id.topic_id, 0).head
        HEAD.put(harness.store, KEYS.head("t", view.id.topic_id, 0), replace(head, log_start=5))
        assert problems(harness, DEEP) == []
        assert problems(harness, FRESH) == [(WARNING, 5, 10)]

    run_with_tierer(tmp_path, work)


def test_smallest_sample_checks_one_segment_and_all_record_counts(tmp_path):
    async def work(harness):
        await archive(harness, write_without(tmp_path, range(10, 20), bases=(0, 20)), adopted=False)
        verify = VerifyHarness(Bucket(harness.store, KEYS, "memory:"))
        reports = [verify(replace(DEEP, percent=0.001)) for _ in range(2)]
        assert [(item.complete, item.checkpoint.reports[0].looked_into) for item in reports] == [(True, 1)] * 2
        assert [verdicts(item)[0] for item in reports] == [(OK, 0, 10), (FAILURE, 0, 20)], (
            "each run takes another segment"
        )

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("codec", [legacy.NONE, legacy.GZIP, legacy.SNAPPY, legacy.LZ4])
def test_legacy_formats_and_missing_max_timestamps_verify_and_read(tmp_path, codec):
    def without_max_timestamp(offset):
        batch = bytearray(v2(offset))
        batch[35:43] = struct.pack(">q", -1)
        batch[17:21] = struct.pack(">I", crc32c(bytes(batch[21:])))
        return bytes(batch)

    logs = {
        0: legacy.message_set(0, codec, legacy.numbered(range(10), magic=0)),
        10: legacy.message_set(1, codec, legacy.numbered(range(10, 20))),
        20: b"".join(map(without_max_timestamp, range(20, 30))),
    }

    async def work(harness):
        view = await archive(harness, write_partition(tmp_path, logs), adopted=False)
        assert problems(harness, DEEP) == problems(harness, FRESH) == []
        options = ReaderOptions(first_bytes=64, stretch_bytes=64, range_bytes=64, read_ahead=0)  # larger batches
        reader = RemoteReader(harness.store, harness.catalog, tmp_path / "cache", harness.clock, options)
        try:
            for base in (0, 10):
                found = await reader.read(view.id, base + 1, max_bytes=1, stop=base + 2, committed=False)
                assert found.length
                assert content(found) in logs[base]
        finally:
            await reader.close()

    run_with_tierer(tmp_path, work)


def test_unknown_format_is_a_failure(tmp_path):
    async def work(harness):
        view = await archive(harness, write_without(tmp_path, ()))
        stored = harness.store._objects[harness.catalog.covering(view.id, 10).log_key]
        stored.data = stored.data[:16] + b"\x03" + stored.data[17:]
        report = VerifyHarness(Bucket(harness.store, KEYS, "memory:"))()
        assert verdicts(report) == [(OK, 0, 10), (FAILURE, 10, 20), (OK, 20, 30)]
        assert "format" in reasons(report)

    run_with_tierer(tmp_path, work)


def test_accepting_a_gap_accepts_the_transaction_whose_commit_marker_it_had(tmp_path):
    part = PartitionBuilder("t")
    part.data(100, producer=(1, 0))
    part.data(101)
    part.marker(102, (1, 0))
    part.data(103, producer=(1, 0), sequence=1)
    part.marker(104, (1, 0))
    while part.end < 30:
        part.data(105)
    directory = write_partition(tmp_path, {0: part.log(0, 1), 1: part.log(1, 2), 3: part.log(3, 30)})
    producers = ProducerStateManager()
    for offset in range(3):
        batch = part.log(offset, offset + 1)
        apply_batch(producers, parse_header(batch), batch, 0)
        (directory / f"{offset + 1:020}.snapshot").write_bytes(encode_snapshot(producers.entries()))

    async def work(harness):
        await archive(harness, directory, lost=((2, 3),), adopted=False)
        assert problems(harness, DEEP) == [(FAILURE, 0, 1), (FAILURE, 2, 3)]
        await harness.tierer.gaps.accept("t", 0, None, None, who="w", why="y", dry=False)
        assert problems(harness, DEEP) == [(WARNING, 0, 1), (WARNING, 2, 3)]

    run_with_tierer(tmp_path, work)
