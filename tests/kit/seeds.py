"""Splits the seeds of a random test between CI and `make full`."""

import pytest


def seeds(count: int, *, in_ci: int) -> list[object]:
    """Return the parameters 0 to *count* - 1. All but the first *in_ci* are marked `full`."""
    return [pytest.param(seed, marks=() if seed < in_ci else pytest.mark.full) for seed in range(count)]
