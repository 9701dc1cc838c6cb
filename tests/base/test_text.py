import pytest

from tierd.base.text import counted


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((0, "segment"), "0 segments"),
        ((1, "segment"), "1 segment"),
        ((2, "segment"), "2 segments"),
        ((1, "batch is", "batches are"), "1 batch is"),
        ((21, "batch is", "batches are"), "21 batches are"),
    ],
)
def test_noun_agrees_with_the_count(arguments, expected):
    assert counted(*arguments) == expected
