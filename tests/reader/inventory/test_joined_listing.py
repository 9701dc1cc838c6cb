"""When the partitions of a named topic share a listing."""

import pytest

from tierd.reader.inventory.archived_topics import join_small_topics

SEGMENTS = {f"logs/t-id/{number}/": 1 for number in range(300)}


def test_small_partitions_share_the_folder_of_their_topic():
    assert list(join_small_topics({*SEGMENTS, "logs/u-id/0/"}, SEGMENTS)) == ["logs/t-id/", "logs/u-id/0/"]


@pytest.mark.parametrize(
    ("wanted", "segments"),
    [
        pytest.param({*SEGMENTS, "logs/t-id/300/"}, SEGMENTS, id="one has no head"),
        pytest.param(SEGMENTS.keys() - {"logs/t-id/7/"}, SEGMENTS, id="one is not wanted"),
        pytest.param(set(SEGMENTS), dict.fromkeys(SEGMENTS, 10), id="many segments"),
    ],
)
def test_other_partitions_are_listed_separately(wanted, segments):
    assert sorted(join_small_topics(wanted, segments)) == sorted(wanted)
