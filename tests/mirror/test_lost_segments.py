"""A mirror fetches again what its disk has lost, if the source still has it."""

import pytest

from mirror.fake_source import FakeSource
from mirror.running_mirror import RunningMirror
from tierd.status.mirror_progress import FetchState

ALL = {offset: b"%d" % offset for offset in range(20)}


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [False, True], ids=["stopped", "running"])
@pytest.mark.parametrize(
    ("base", "source_start", "lost"),
    [(5, 0, ()), (0, 0, ()), (5, 7, ((5, 7),)), (5, 12, ((5, 10),))],
    ids=["middle", "first", "partly expired", "expired"],
)
def test_lost_segment_is_fetched_again(tmp_path, is_running, base, source_start, lost):
    source = FakeSource()
    (log,) = source.create("t")
    mirror = RunningMirror(tmp_path, source)
    for offset, value in ALL.items():
        log.produce(value)
        if offset % 5 == 4:
            mirror.advance(2)
            mirror.log("t").roll()
    folder = mirror.log("t").directory
    if not is_running:
        mirror.stop_fetcher()
        mirror.stop()
    log.start = source_start
    for path in folder.glob(f"{base:020d}.*"):
        path.unlink()
    if not is_running:
        mirror = RunningMirror(tmp_path, source)
        assert mirror.log("t").view().unresolved == ((base, base + 5),)
    log.produce(b"20")
    mirror.advance(20)
    expected = {key: value for key, value in ALL.items() if not any(start <= key < stop for start, stop in lost)}
    for _ in ("now", "after a restart"):
        assert (mirror.values(), mirror.log("t").view().lost) == ({**expected, 20: b"20"}, lost)
        assert (mirror.log("t").found_gaps, mirror.row().state) == ((), FetchState.FETCHING)
        mirror.stop_fetcher()
        mirror.stop()
        mirror = RunningMirror(tmp_path, source)
        mirror.advance()
    mirror.stop_fetcher()
    mirror.stop()


def test_lost_end_of_the_log_is_not_unverified_after_a_clean_election(tmp_path):
    source = FakeSource()
    (log,) = source.create("t")
    mirror = RunningMirror(tmp_path, source)
    for offset in range(10):
        log.produce(ALL[offset])
        if offset % 5 == 4:
            mirror.advance(2)
            mirror.log("t").roll()
    folder = mirror.log("t").directory
    mirror.stop_fetcher()
    mirror.stop()
    for path in folder.glob(f"{5:020d}.*"):
        path.unlink()
    log.elect(log.leader)
    mirror = RunningMirror(tmp_path, source)
    mirror.advance(20)
    assert (mirror.values(), mirror.archive.unverified) == ({offset: ALL[offset] for offset in range(10)}, [])
    mirror.stop_fetcher()
    mirror.stop()
