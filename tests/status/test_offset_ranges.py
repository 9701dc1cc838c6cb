"""The division of a partition's offsets into the tiers that store them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tierd.status.summary import find_offset_ranges

ROW = {"log_start": 10, "local_start": 50, "copied_to": 70, "log_end": 90, "remote_bytes": 1, "gaps": []}
ROW["remote_gaps"] = ROW["logged_to"] = None
REMOTE, BOTH, LOCAL = ("remote only", 10, 50), ("both", 50, 70), ("local only", 70, 90)


@pytest.mark.parametrize(
    ("mode", "changes", "expected"),
    [
        ("own", {}, [REMOTE, BOTH, LOCAL]),
        ("own", {"log_start": 90}, []),
        ("own", {"log_end": None}, []),
        ("own", {"local_start": 10, "copied_to": None}, [("local only", 10, 90)]),
        ("own", {"copied_to": None, "remote_bytes": None}, [("unknown", 10, 50), ("local only", 50, 90)]),
        (
            "own",
            {"remote_gaps": [[40, 60]]},
            [("remote only", 10, 40), ("gap", 40, 50), ("local only", 50, 60), ("both", 60, 70), LOCAL],
        ),
        ("own", {"gaps": [[70, 80]]}, [REMOTE, BOTH, ("gap", 70, 80), ("local only", 80, 90)]),
        ("watch", {"gaps": [[60, 70]]}, [REMOTE, ("both", 50, 60), ("local only", 60, 90)]),
        ("watch", {"copied_to": 30}, [("remote only", 10, 30), ("gap", 30, 50), ("local only", 50, 90)]),
        ("archive", {"local_start": 70}, [("remote only", 10, 70), ("gap", 70, 90)]),
    ],
)
def test_ranges(mode, changes, expected):
    assert find_offset_ranges(ROW | changes, mode) == expected


OFFSETS = st.integers(0, 100)
GAPS = st.lists(st.lists(OFFSETS, min_size=2, max_size=2, unique=True).map(sorted), max_size=4)


@given(OFFSETS, OFFSETS, GAPS, GAPS)
def test_every_offset_is_in_the_right_range(local_start, copied_to, gaps, remote_gaps):
    row = ROW | {"local_start": local_start, "copied_to": copied_to, "gaps": gaps, "remote_gaps": remote_gaps}
    found = [location for location, start, stop in find_offset_ranges(row, "own") for _ in range(start, stop)]
    for offset, location in zip(range(10, 90), found, strict=True):
        is_lost, is_missing = (any(start <= offset < stop for start, stop in spans) for spans in (gaps, remote_gaps))
        assert (location in ("both", "local only")) == (offset >= local_start and not is_lost)
        assert (location in ("both", "remote only")) == (offset < copied_to and not is_lost and not is_missing)
