"""Opening and recovering logs in message formats v0 and v1."""

import json
import os
import shutil

import pytest

from kit.builders.legacy import GZIP, NONE, message_set, numbered, write_partition
from kit.builders.logs import SMALL, T0, TOPIC_ID, TP, DataDirectory, batch, by_time, log_bytes, slice_bytes
from kit.golden import golden
from tierd.storage.dump import dump_file
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.file_names import CLEAN_SHUTDOWN, RECOVERY_POINT_CHECKPOINT
from tierd.storage.format.records import iter_records


@pytest.mark.parametrize("removed", [(), (CLEAN_SHUTDOWN, RECOVERY_POINT_CHECKPOINT), ("*/*index", "*/*.snapshot")])
def test_kafka_2_8_directory_matches_recorded_responses(tmp_path, removed):
    answers = json.loads((golden("legacy") / "answers.json").read_text())
    data_dir = DataDirectory(tmp_path)
    shutil.copytree(golden("legacy") / "data", data_dir.data)
    for path in [path for pattern in removed for path in data_dir.data.glob(pattern)]:
        path.unlink()
    directory = data_dir.open(settings=SMALL, topic_id=TOPIC_ID)
    assert {name.topic for name in directory.logs} == set(answers)
    for name, log in directory.logs.items():
        log.begin(1, 0)
        records = [
            [record.offset, max(record.timestamp_ms, 0), record.key.decode(), record.value and record.value.decode()]
            for header, raw in log.batches()
            for record in iter_records(raw, header)
        ]
        assert records == answers[name.topic]["records"]
        for at_ms, offset in answers[name.topic]["offsets_for_times"]:
            found = by_time(log, at_ms)
            assert (-1 if found is None else found.offset) == offset, (name, at_ms)
        for offset, *_ in records:
            ((_, header),) = iter_batches(slice_bytes(log, offset, 1))
            assert header.base_offset <= offset <= header.last_offset
        source = sorted((golden("legacy") / "data" / str(name)).glob("*.log"))
        assert log_bytes(log) == b"".join(path.read_bytes() for path in source)
        assert (log.integrity.cuts, log.gaps, log.append(batch(), now_ms=T0).first_offset) == ([], (), 60)
        dumped = [line for path in source for line in dump_file(path, records=True) if line.kind != "batch"]
        assert [line.facts.get("offset") for line in dumped] == [record[0] for record in records]
    directory.close(clean=True)


@pytest.mark.parametrize(("magic", "codec"), [(0, NONE), (0, GZIP), (1, NONE), (1, GZIP)])
@pytest.mark.parametrize("padding_bytes", [0, 500])
def test_torn_tail_is_truncated(tmp_path, magic, codec, padding_bytes):
    good = message_set(magic, codec, numbered(range(5), magic))
    torn = message_set(magic, codec, numbered([5], magic))[:-12]
    data_dir = DataDirectory(tmp_path)
    write_partition(data_dir.data / str(TP), {0: good + torn + bytes(padding_bytes)}, TOPIC_ID)
    log = data_dir.open().logs[TP]
    log.begin(0, 0)
    assert (log_bytes(log), log.append(batch(), now_ms=T0).first_offset) == (good, 5)
    assert [(entry.epoch, entry.start_offset) for entry in log.epochs] == [(0, 5)]


def test_v0_segment_is_as_old_as_its_file(tmp_path):
    data_dir = DataDirectory(tmp_path)
    segments = {base: message_set(0, NONE, numbered(range(base, base + 5), 0)) for base in (0, 5)}
    write_partition(data_dir.data / str(TP), segments, TOPIC_ID)
    os.utime(data_dir.data / str(TP) / f"{0:020d}.log", (1_400_000_000, 1_400_000_000))
    for clean in (False, True):
        directory = data_dir.open()
        assert [view.age_anchor_ms for view in directory.logs[TP].closed()] == [1_400_000_000_000]
        directory.close(clean=clean)
