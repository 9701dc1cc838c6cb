"""Compaction of logs that contain message formats v0 and v1."""

import pytest

from kit.builders.legacy import GZIP, LZ4, NONE, SNAPPY, message, message_set, numbered, write_partition
from kit.builders.logs import T0, TOPIC_ID, TP, DataDirectory, batch
from kit.harnesses import compaction
from tierd.base.errors import CorruptFile
from tierd.config.topic_settings import DAY_MS


def opened(tmp_path, raw):
    data_dir = DataDirectory(tmp_path, compaction.COMPACTED)
    write_partition(data_dir.data / str(TP), {0: raw}, TOPIC_ID)
    log = data_dir.open().logs[TP]
    log.begin(1, 0)
    return log


def stored(log):
    return [(one.offset, one.timestamp_ms, one.key, one.value) for one in compaction.records(log.directory)]


@pytest.mark.parametrize(("magic", "codec"), [(m, c) for m in (0, 1) for c in (NONE, GZIP, SNAPPY, LZ4)])
def test_only_superseded_records_are_removed(tmp_path, magic, codec):
    records = numbered([0, 1, 2, 4, 7, 8], magic)
    untouched = message_set(magic, codec, records[:3])
    log = opened(tmp_path, untouched + message_set(magic, codec, records[3:]))
    log.append(batch(key=b"k7", size=1), now_ms=T0)
    log.roll()
    compaction.clean(log, T0)
    assert stored(log) == [*records[:4], records[5], (9, T0, b"k7", b"v")]
    assert (log.directory / f"{0:020d}.log").read_bytes().startswith(untouched)


@pytest.mark.parametrize("magic", [0, 1])
def test_tombstone_deletes_its_key_and_stays_for_the_delete_retention(tmp_path, magic):
    records = numbered([0, 1], magic)
    tombstone = (2, records[0][1], b"k0", None)
    log = opened(tmp_path, message_set(magic, GZIP, records) + message_set(magic, NONE, [tombstone]))
    log.roll()
    compaction.clean(log, T0)
    assert stored(log) == [records[1], tombstone]
    log.append(batch(size=1), now_ms=T0)
    log.roll()
    compaction.clean(log, T0 + 2 * DAY_MS)
    assert stored(log) == [records[1], (3, T0, b"k", b"v")]


def test_wrapper_that_does_not_decode_stops_compaction(tmp_path):
    raw = message(1, 0, T0, b"k", b"v") + message(1, 5, T0, None, b"not gzip", GZIP)
    log = opened(tmp_path, raw)
    log.roll()
    with pytest.raises(CorruptFile, match="gzip"):
        compaction.clean(log, T0)
    assert (log.directory / f"{0:020d}.log").read_bytes() == raw
