"""read_committed responses list the aborted transactions that overlap their data, wherever the markers are."""

from pathlib import Path

import pytest

from kit.builders.remote_log import FAR, PART, RemoteLog, content, indexed, read_all, reader_of, recorded, run
from kit.golden import golden, partitions
from tierd.remote.format.segment.manifest import IndexFiles
from tierd.storage.format.batch import ControlType, encode_batch, encode_control_batch
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.indexes import AbortedEntry, encode_txn_index, parse_txn_index
from tierd.storage.format.records import Record

TRANSACTIONAL_PARTITIONS = [path for path in partitions("kafka", "final") if list(path.glob("*.txnindex"))]


def entries(directory: Path) -> list[AbortedEntry]:
    found = sorted(directory.glob("*.txnindex"))
    return [entry for path in found for entry in parse_txn_index(path.read_bytes(), path.name)]


@pytest.mark.parametrize("directory", TRANSACTIONAL_PARTITIONS, ids=lambda path: path.name)
@pytest.mark.parametrize("max_bytes", [1, 2000, 1 << 20])
def test_aborted_transactions_match_kafkas_indexes(directory: Path, max_bytes: int, tmp_path: Path) -> None:
    log, all_aborted = recorded(directory), entries(directory)

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:
            for offset in range(log.start, log.end):
                slice = await reader.read(PART, offset, max_bytes=max_bytes, stop=FAR, committed=True)
                named = {(txn.producer_id, txn.first_offset) for txn in slice.aborted}
                stop = slice.stop
                assert stop is not None
                content(slice)
                touched = {
                    (entry.producer_id, entry.first_offset)
                    for entry in all_aborted
                    if entry.marker_offset >= offset and entry.first_offset < stop
                }
                assert named == touched, offset

    run(work)


@pytest.mark.parametrize("directory", TRANSACTIONAL_PARTITIONS, ids=lambda path: path.name)
def test_each_following_response_lists_only_its_own_aborted_transactions(directory: Path, tmp_path: Path) -> None:
    """After a transaction whose marker it has already passed, a client would discard the producer's later records."""
    log, all_aborted = recorded(directory), entries(directory)

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:
            await read_all(reader, log.start, 1 << 20)
            offset, following = log.start, 0
            while offset < log.batches[-1][0].next_offset:
                slice = await reader.read(PART, offset, max_bytes=1, stop=FAR, committed=True, following=True)
                following += len(slice.following)
                for response in (slice, *slice.following):
                    assert response.stop is not None
                    assert {(txn.producer_id, txn.first_offset) for txn in response.aborted} == {
                        (entry.producer_id, entry.first_offset)
                        for entry in all_aborted
                        if entry.marker_offset >= offset and entry.first_offset < response.stop
                    }
                    offset = response.stop
                slice.release()
            assert following

    run(work)


def add_plain_segment(log: RemoteLog, base: int, *, abort: AbortedEntry | None = None) -> None:
    """A segment of one plain batch, with a transaction index when *abort* is given."""
    raw = encode_batch([Record(base, 1, b"k", b"v"), Record(base + 9, 1, b"k", b"v")], base_offset=base)
    files = indexed(raw, base)
    txn = None if abort is None else encode_txn_index([abort])
    log.add(
        raw,
        base,
        base + 10,
        IndexFiles(
            offset=files.offset, timestamp=files.timestamp, producer_snapshot=b"", leader_epoch=b"", transaction=txn
        ),
    )


def test_fetch_follows_a_gap_that_opens_and_is_filled(tmp_path: Path) -> None:
    log = RemoteLog()
    for base in range(0, 40, 10):
        add_plain_segment(log, base, abort=AbortedEntry(7, 3, 25, 26) if base == 20 else None)

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:

            async def list_aborted():
                result = await reader.read(PART, 0, max_bytes=1, stop=FAR, committed=True)
                content(result)
                return [txn.producer_id for txn in result.aborted]

            assert await list_aborted() == [7]
            lost = log.rows.segments.pop(2)
            assert await list_aborted() == []
            log.rows.segments.insert(2, lost)
            assert await list_aborted() == [7]

    run(work)


def test_distant_marker_is_found_without_repeating_catalog_lookups(tmp_path: Path) -> None:
    log = RemoteLog()
    for base in range(0, 3000, 10):
        abort = AbortedEntry(7, 3, 2505, 2506) if base == 2500 else None
        add_plain_segment(log, base, abort=abort)

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:
            for offset in (0, 9):
                slice = await reader.read(PART, offset, max_bytes=1, stop=FAR, committed=True)
                assert [(txn.producer_id, txn.first_offset) for txn in slice.aborted] == [(7, 3)]
                content(slice)
            before = log.rows.lookups
            slice = await reader.read(PART, 100, max_bytes=1, stop=FAR, committed=True)
            assert [(txn.producer_id, txn.first_offset) for txn in slice.aborted] == [(7, 3)]
            content(slice)
            assert log.rows.lookups - before < 10
            add_plain_segment(log, 3000, abort=AbortedEntry(8, 2900, 3005, 3006))
            slice = await reader.read(PART, 2900, max_bytes=1, stop=FAR, committed=True)
            assert [(txn.producer_id, txn.first_offset) for txn in slice.aborted] == [(8, 2900)]
            content(slice)
            slice = await reader.read(PART, 2900, max_bytes=1, stop=FAR, committed=False)
            assert slice.aborted == ()
            content(slice)

    run(work)


def test_later_indexes_are_not_fetched_once_no_transaction_can_be_open(tmp_path: Path) -> None:
    log = RemoteLog()
    for base in range(0, 100, 10):
        add_plain_segment(log, base, abort=AbortedEntry(base, base, base + 9, base + 10))

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:
            slice = await reader.read(PART, 20, max_bytes=1, stop=FAR, committed=True)
            assert [txn.producer_id for txn in slice.aborted] == [20]
            content(slice)

    run(work)
    assert len(set(log.gets)) == 2


def test_markers_are_returned_and_found_by_timestamp(tmp_path: Path) -> None:
    log = RemoteLog()
    data = encode_batch(
        [Record(0, 5, b"k", b"v")], producer_id=3, producer_epoch=0, base_sequence=0, attributes=TRANSACTIONAL
    )
    marker = encode_control_batch(
        1, ControlType.ABORT, producer_id=3, producer_epoch=1, timestamp_ms=6, coordinator_epoch=0
    )
    raw = data + marker
    txn = encode_txn_index([AbortedEntry(3, 0, 1, 2)])
    log.add(raw, 0, 2, IndexFiles(offset=b"", timestamp=b"", producer_snapshot=b"", leader_epoch=b"", transaction=txn))

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:
            slice = await reader.read(PART, 0, max_bytes=1 << 20, stop=FAR, committed=True)
            assert [(txn.producer_id, txn.first_offset) for txn in slice.aborted] == [(3, 0)]
            assert content(slice) == raw
            found = await reader.by_time(PART, 6, start=0, stop=FAR)
            assert found is not None
            assert found.offset == 1

    run(work)


def test_response_does_not_list_a_transaction_across_its_lost_marker(tmp_path: Path) -> None:
    """Release 0.2.0 uploaded truncated segments without their abort markers."""
    log = RemoteLog()
    add_plain_segment(log, 0)
    raw = encode_batch(
        [Record(10, 5, b"k", b"v")], base_offset=10, producer_id=3, producer_epoch=0, attributes=TRANSACTIONAL
    )
    txn = encode_txn_index([AbortedEntry(3, 10, 15, 16)])
    log.add(
        raw, 10, 20, IndexFiles(offset=b"", timestamp=b"", producer_snapshot=b"", leader_epoch=b"", transaction=txn)
    )
    add_plain_segment(log, 20)

    async def work() -> None:
        async with reader_of(log, tmp_path) as reader:
            await read_all(reader, 0, 1 << 20)  # a response includes only cached segments
            for offset, stop, aborted in (0, 11, [(3, 10)]), (11, 30, []):
                slice = await reader.read(PART, offset, max_bytes=1 << 20, stop=FAR, committed=True)
                content(slice)
                assert (slice.stop, [(txn.producer_id, txn.first_offset) for txn in slice.aborted]) == (stop, aborted)

    run(work)


def test_recorded_partitions_include_transactions() -> None:
    assert TRANSACTIONAL_PARTITIONS
    assert (golden("kafka") / "final" / "txn-0") in TRANSACTIONAL_PARTITIONS
