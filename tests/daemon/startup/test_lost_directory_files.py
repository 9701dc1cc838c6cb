"""The format of the file. `simulation/double_mishap_cases.py` tests its use."""

import pytest

from tierd.base.ids import PartitionId, Uuid
from tierd.daemon.startup.power_failure import LostEnd, encode_rows, parse_rows


def test_recorded_bytes() -> None:
    raw = b'[["g2K2KaE5qb7LkOn10eUH-Q", 0, null], ["g2K2KaE5qb7LkOn10eUH-Q", 1, [40, 3]]]'
    topic_id = Uuid.parse("g2K2KaE5qb7LkOn10eUH-Q")
    rows = {PartitionId(topic_id, 0): None, PartitionId(topic_id, 1): LostEnd(40, 3)}
    assert parse_rows(raw) == rows
    assert encode_rows(rows) == raw


@pytest.mark.parametrize("raw", [b"", b"\xff", b"7", b"[[1, 0, null]]", b'[["g2K2KaE5qb7LkOn10eUH-Q", 0, [1]]]'])
def test_damage_raises_an_error_that_the_startup_handles(raw: bytes) -> None:
    with pytest.raises((ValueError, TypeError)):
        parse_rows(raw)
