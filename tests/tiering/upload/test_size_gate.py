"""SizeGate admits a minimum number of segments, and more within a byte limit."""

import asyncio

import pytest

from tierd.tiering.upload.log_object import SizeGate


@pytest.mark.parametrize(
    ("sizes", "at_most", "peak"), [([500] * 5, None, 2), ([30] * 5, None, 3), ([1] * 5, 4, 4), ([0] * 5, 1, 5)]
)
def test_peak_number_of_admitted_segments(sizes: list[int], at_most: int | None, peak: int) -> None:
    gate, inside, counts = SizeGate(lambda: 100, always=2, at_most=at_most), [], []

    async def process(size_bytes: int) -> None:
        async with gate.admit(size_bytes):
            inside.append(size_bytes)
            counts.append(len(inside))
            await asyncio.sleep(0)
            inside.pop()

    async def run() -> None:
        await asyncio.gather(*map(process, sizes))

    asyncio.run(run())
    assert (len(counts), max(counts)) == (len(sizes), peak)
