"""No flipped bit in the time index of a closed local segment changes the result of a time lookup."""

import pytest

from kit.builders.followed_log import FollowedLogPair
from kit.builders.logs import T0, DataDirectory, batch, by_time, largest_timestamp

RECORDS = 60


def lookups(log):
    return [by_time(log, T0 + 16 * number).offset for number in range(RECORDS)], largest_timestamp(log).offset


@pytest.mark.parametrize("mode", ["own", "watch"])
def test_lookups_ignore_a_corrupt_entry(opened, tmp_path, mode):
    for number in range(RECORDS):
        opened.log.append(batch(1, size=200, at_ms=T0 + 16 * number), now_ms=T0)
    assert len(opened.log.view().closed) >= 2
    path = opened.log.directory / f"{0:020}.timeindex"
    original, expected = path.read_bytes(), (list(range(RECORDS)), RECORDS - 1)
    reader = DataDirectory(tmp_path / "reader").open()
    try:
        for entry in {0, len(original) - 12}:
            for byte, mask in ((2, 0x01), (6, 0x01), (7, 0x10), (7, 0x20), (7, 0x40), (11, 0x02), (11, 0x04)):
                corrupt = bytearray(original)
                corrupt[entry + byte] ^= mask
                path.write_bytes(corrupt)
                if mode == "own":
                    assert lookups(opened.reopen()) == expected, (entry, byte, mask)
                else:
                    follower = FollowedLogPair(opened.log, reader)
                    follower.catch_up()
                    assert lookups(follower.log) == expected, (entry, byte, mask)
                    assert path.read_bytes() == corrupt, "Kafka's files are not changed"
    finally:
        reader.close(clean=False)
