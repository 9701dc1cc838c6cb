"""Extent selection, batch tables, cache file names and read-ahead planning, none of which needs I/O."""

from array import array
from dataclasses import dataclass, replace
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kit.builders.remote_log import PART, synthetic
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.store import ByteRange
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import HEADER_BYTES
from tierd.storage.format.records import Record
from tierd.tiering.fetch.extents import (
    BatchBoundaries,
    Extent,
    ExtentBatchTable,
    ExtentBatchTableBuilder,
    ExtentMap,
    ExtentName,
    next_extent,
)
from tierd.tiering.fetch.read_ahead import (
    FetchExtent,
    LoadIndex,
    ReadStream,
    ReadStreams,
    SegmentState,
    plan_read_ahead,
    window_bytes,
)


def build_batch_table(data: memoryview, where: str, at: int, *, floor: int, ceiling: int) -> ExtentBatchTable | None:
    builder = ExtentBatchTableBuilder(where, at, floor=floor, ceiling=ceiling)
    builder.feed(data)
    return builder.table()


@dataclass(frozen=True)
class Layout:
    """The batch sizes of a segment, and which batches are in the offset index."""

    sizes: list[int]
    indexed: list[bool]

    @property
    def starts(self) -> list[int]:
        return [sum(self.sizes[:n]) for n in range(len(self.sizes))]

    @property
    def size_bytes(self) -> int:
        return sum(self.sizes)

    def known(self) -> BatchBoundaries:
        chosen = [n for n, known in enumerate(self.indexed) if known and n]
        return BatchBoundaries(100, chosen, [self.starts[n] for n in chosen], self.size_bytes)


@st.composite
def layouts(draw: st.DrawFn) -> Layout:
    sizes = draw(st.lists(st.integers(1, 50), min_size=1, max_size=30))
    indexed = draw(st.lists(st.booleans(), min_size=len(sizes), max_size=len(sizes)))
    return Layout(sizes, indexed)


@given(layouts(), st.integers(1, 60), st.data())
def test_extents_cover_a_segment_without_overlap_at_batch_boundaries(
    layout: Layout, want: int, data: st.DataObject
) -> None:
    taken, ends = ExtentMap(), {*layout.starts, layout.size_bytes}
    while True:
        free = [start for start in layout.starts if taken.containing(start) is None]
        if not free:
            break
        position = data.draw(st.sampled_from(free))
        extent = next_extent(layout.known(), taken, position, want)
        assert extent.range.start == position
        assert 0 < extent.range.length <= max(2 * want, HEADER_BYTES)
        taken.add(extent)
        if extent.open_end:
            within = [end for end in ends if position < end <= extent.range.stop]
            stop = max(within) if within else min(end for end in ends if end > position)
            taken.set_stop(position, stop)
        else:
            assert extent.range.stop in ends
    assert all(taken.containing(byte) is not None for byte in range(layout.size_bytes))


@given(layouts(), st.integers(0, 40))
def test_boundary_lookup_never_skips_the_requested_batch(layout: Layout, number: int) -> None:
    known = layout.known()
    holder = min(number, len(layout.sizes) - 1)
    assert known.at_or_below(100 + number) <= layout.starts[holder]
    for position in range(layout.size_bytes + 1):
        assert known.at_or_above(position) >= position


def test_segment_is_divided_into_even_extents() -> None:
    known = BatchBoundaries(0, range(1000), range(10, 10_010, 10), 10_010)
    taken, lengths, position = ExtentMap(), [], 0
    while position < known.size_bytes:
        extent = next_extent(known, taken, position, 3000)
        taken.add(extent)
        lengths.append(extent.range.length)
        position = extent.range.stop
    assert len(lengths) == 3
    assert max(lengths) - min(lengths) < 40


def test_open_ended_extent_has_a_complete_batch_header() -> None:
    extent = next_extent(BatchBoundaries.unknown(0, 5000), ExtentMap(), 200, 12)
    assert extent == Extent(ByteRange(200, 261), open_end=True)


def test_overlapping_extents_are_rejected() -> None:
    taken = ExtentMap()
    taken.add(Extent(ByteRange(10, 20), open_end=False))
    for start, stop in ((5, 11), (19, 25), (12, 15), (10, 20), (30, 30)):
        with pytest.raises(ValueError, match="overlaps"):
            taken.add(Extent(ByteRange(start, stop), open_end=False))
    taken.remove(11)
    assert taken.containing(19) == 10
    assert taken.containing(20) is None


@given(st.lists(st.tuples(st.integers(1, 5), st.integers(0, 3), st.integers(61, 90)), min_size=1), st.data())
def test_batch_selection_respects_the_size_and_offset_limits(
    batches: list[tuple[int, int, int]], data: st.DataObject
) -> None:
    bases, nexts, stops, offset, end = [], [], [], 7, 0
    for count, gap, size in batches:
        bases.append(offset + gap)
        offset += gap + count
        end += size
        nexts.append(offset)
        stops.append(end)
    table = ExtentBatchTable(array("q", bases), array("q", nexts), array("q", stops))
    wanted = data.draw(st.integers(0, offset + 2))
    number = table.find(wanted)
    later = [n for n, after in enumerate(nexts) if after > wanted]
    assert number == (later[0] if later else None)
    if number is None:
        return
    max_bytes, stop = data.draw(st.integers(0, end + 50)), data.draw(st.integers(0, offset + 2))
    for min_one_batch in (True, False):
        cut = table.select(number, max_bytes, stop, min_one_batch=min_one_batch)
        chosen: list[int] = []
        for n in range(number, len(bases)):
            fits = stops[n] - table.position(number) <= max_bytes or (min_one_batch and n == number)
            if bases[n] >= stop or not fits:
                break
            chosen.append(n)
        if not chosen:
            assert cut is None
        else:
            assert cut is not None
            assert cut.position == table.position(number)
            assert cut.position + cut.length == stops[chosen[-1]]
            assert cut.next_offset == nexts[chosen[-1]]


def batch(offset: int) -> bytes:
    return encode_batch([Record(offset, 1, b"key", b"value")])


def test_batch_table_handles_truncation_and_detects_bit_flips() -> None:
    raw = batch(5) + batch(6) + batch(9)
    whole = len(batch(5))
    for size in range(len(raw)):
        table = build_batch_table(memoryview(raw)[:size], "x", 0, floor=5, ceiling=10)
        assert (table.length if table else 0) == size // whole * whole
    for bit in range(8 * len(raw)):
        changed = bytearray(raw)
        changed[bit // 8] ^= 1 << bit % 8
        at = bit // 8 % whole
        if at in range(12, 16):
            continue  # the leader epoch is not covered by the CRC, and readers do not need it
        try:
            table = build_batch_table(memoryview(changed), "x", 0, floor=5, ceiling=10)
        except CorruptFile:
            continue
        # An excessive length looks like a truncated batch, and a base offset may change within the segment's range.
        assert table is None or table.length < len(raw) or at < 8


@given(st.lists(st.integers(0, 200), min_size=1, max_size=6), st.lists(st.integers(1, 150), min_size=1), st.data())
def test_streamed_and_whole_input_give_the_same_result(values: list[int], cuts: list[int], data: st.DataObject) -> None:
    raw = bytearray(b"".join(encode_batch([Record(n, 1, None, bytes(size))]) for n, size in enumerate(values)))
    if data.draw(st.booleans()):
        bit = data.draw(st.integers(0, 8 * len(raw) - 1))
        raw[bit // 8] ^= 1 << bit % 8
    raw = raw[: data.draw(st.integers(0, len(raw)))]

    def outcome(pieces: list[int]) -> object:
        walker, at = ExtentBatchTableBuilder("x", 100, floor=0, ceiling=len(values)), 0
        try:
            for size in pieces:
                walker.feed(memoryview(raw)[at : at + size])
                at += size
        except CorruptFile as error:
            return error.position, error.reason
        return walker.table()

    assert outcome([*cuts, len(raw)]) == outcome([len(raw)])


def test_batch_offsets_must_ascend_within_the_segment() -> None:
    raw = batch(5) + batch(6)
    with pytest.raises(CorruptFile):
        build_batch_table(memoryview(raw), "x", 0, floor=6, ceiling=10)
    with pytest.raises(CorruptFile):
        build_batch_table(memoryview(raw), "x", 0, floor=5, ceiling=6)
    with pytest.raises(CorruptFile):
        build_batch_table(memoryview(batch(6) + batch(5)), "x", 0, floor=0, ceiling=10)


@given(st.binary(min_size=16, max_size=16), st.tuples(*[st.integers(1, 99)] * 4))
def test_extent_names_round_trip(id: bytes, numbers: tuple[int, int, int, int]) -> None:
    start, size, first, count = numbers
    name = ExtentName(Uuid(id), start, start + size, first, first + count)
    assert ExtentName.parse(str(name)) == name


@pytest.mark.parametrize(
    "text",
    ["", "x", "A" * 22, "A" * 22 + ".1.2.3", "A" * 21 + "B.0.1.0.1", "A" * 22 + ".2.1.0.1", "A" * 22 + ".offset"],
)
def test_invalid_extent_names_are_rejected(text: str) -> None:
    assert ExtentName.parse(text) is None


def states(*sizes: int, known: bool = True) -> list[SegmentState]:
    segment = synthetic(1, 1).rows.segments[0]
    return [
        SegmentState(
            replace(segment, base=n, size_bytes=size),
            BatchBoundaries(0, range(size // 10), range(10, size, 10), size) if known else None,
            ExtentMap(),
        )
        for n, size in enumerate(sizes)
    ]


def test_plan_fills_the_window_across_segments_without_repeats() -> None:
    chain = states(1000, 1000, 1000)
    steps = plan_read_ahead(chain, 500, 900, 200).steps
    assert all(isinstance(step, FetchExtent) for step in steps)
    for step in steps:
        assert isinstance(step, FetchExtent)
        chain[step.segment.base].extents.add(step.extent)
    assert chain[0].extents.containing(499) is None
    assert chain[0].extents.containing(500) == 500
    assert chain[1].extents.containing(399) is not None
    assert chain[1].extents.containing(700) is None
    assert plan_read_ahead(chain, 500, 900, 200).steps == []
    assert plan_read_ahead(chain, 700, 900, 200).steps


def test_plan_stops_at_a_missing_index_or_an_open_end() -> None:
    known, unknown = states(100, 100), states(100, known=False)
    steps = plan_read_ahead([known[0], unknown[0]], 0, 1000, 50).steps
    assert [type(step) for step in steps] == [FetchExtent, FetchExtent, LoadIndex]
    blind = SegmentState(known[0].segment, BatchBoundaries(0, (), (), 100), ExtentMap())
    (step,) = plan_read_ahead([blind], 0, 1000, 20).steps
    assert isinstance(step, FetchExtent)
    assert step.extent.open_end
    blind.extents.add(step.extent)
    assert plan_read_ahead([blind], 0, 1000, 20).steps == []
    blind.extents.set_stop(0, 17)
    (step,) = plan_read_ahead([blind], 0, 1000, 20).steps
    assert isinstance(step, FetchExtent)
    assert step.extent.range.start == 17


def test_plan_needs_no_index_for_a_small_segment_and_continues_after_a_missing_one() -> None:
    plan = plan_read_ahead(states(60, 200, 60, 200, 60, known=False), 0, 500, 50)
    assert [type(step) for step in plan.steps] == [FetchExtent, LoadIndex, FetchExtent, LoadIndex]
    assert plan.covered_bytes == 60


def test_total_read_ahead_is_at_most_half_the_cache() -> None:
    assert window_bytes(100, 1000, 1) == 100
    assert window_bytes(100, 1000, 50) * 50 <= 500
    assert window_bytes(100, 10, 0) == 5


def test_streams_advance_and_idle_ones_are_evicted() -> None:
    segment, streams = states(10)[0].segment, ReadStreams(2)
    for offset in (1, 2, 3):
        streams.advance(PART, offset * 100, offset, ReadStream(segment, 0, used_ms=offset * 10_000))
    assert streams.at(PART, 1) is None
    kept = streams.at(PART, 2)
    assert kept is not None
    streams.advance(PART, 2, 5, kept)
    assert streams.at(PART, 2) is None
    assert streams.at(PART, 5) is kept
    other = streams.at(PART, 3)
    assert other is not None
    streams.mark_active(kept, 20_000)
    streams.mark_active(other, 24_000)
    assert streams.count_active(now_ms=25_000) == 2
    streams.mark_active(kept, 40_000)
    assert streams.count_active(now_ms=45_000) == 1


def test_synthetic_segments_are_contiguous() -> None:
    log = synthetic(2, 5)
    assert all(a.next_base == b.base for a, b in pairwise(log.rows.segments))
