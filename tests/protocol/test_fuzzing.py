"""Fuzzing: every malformed request decodes or raises BadFrame, in bounded time and memory."""

import random
from typing import Final

import pytest

from protocol.fuzzing import fuzz, fuzz_in_parallel

IN_CI: Final = 60_000
BY_MAKE_FUZZ: Final = 10_000_000
PROCESSES: Final = 2
LONGEST_S: Final = 1.0
"""Frames have only a few KiB, so the time must not depend on the lengths that they announce."""
GROWS_BYTES: Final = 64 * 1024 * 1024


def assert_fuzzing_is_bounded(seeds: list[int], count: int) -> None:
    for tally in fuzz_in_parallel(seeds, count // len(seeds)):
        assert tally.longest_s < LONGEST_S
        assert tally.grown_bytes < GROWS_BYTES
        # Both outcomes must be common, or the mutations are too strong or too weak to be useful.
        assert min(tally.decoded, tally.refused) > (tally.decoded + tally.refused) // 20


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_mutated_requests_decode_or_raise_bad_frame() -> None:
    assert_fuzzing_is_bounded([20261130 + number for number in range(PROCESSES)], IN_CI)


def test_fuzzing_is_deterministic_for_a_seed() -> None:
    first, again = fuzz(1, 2_000), fuzz(1, 2_000)
    assert (first.decoded, first.refused) == (again.decoded, again.refused)


@pytest.mark.full
@pytest.mark.timeout(7200)
def test_ten_million_mutated_requests_with_random_seeds() -> None:
    assert_fuzzing_is_bounded([random.SystemRandom().randrange(2**32) for _ in range(PROCESSES)], BY_MAKE_FUZZ)
