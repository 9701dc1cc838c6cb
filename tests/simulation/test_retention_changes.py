"""Fixed seeds of the scenarios in which retention limits change."""

import pytest

from simulation.test_simulation import assert_passed, simulate


@pytest.mark.slow
def test_fixed_seeds_pass():
    results = simulate("own_retention:2-3", "mirror_retention:1", "watch_retention:2")
    assert_passed(results)
    assert any("retention: kept records" in result["counts"] for result in results)


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_more_seeds_pass():
    assert_passed(simulate("own_retention:1-8", "mirror_retention:5-12", "watch_retention:5-12"))
