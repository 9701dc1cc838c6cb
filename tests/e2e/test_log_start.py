"""The log start offset survives a lost checkpoint, a wrong setting and an unmounted bucket."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.servers.daemon import Daemon, running

pytestmark = pytest.mark.e2e

SETTINGS = (
    *("--set", "segment.bytes=1MiB"),
    *("--set", "log.retention.check.interval.ms=100"),
    *("--set", "remote.head.interval.ms=100"),
    *("--set", "tierd.delete.delay.ms=0"),
)


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("start")


@pytest.fixture(scope="module")
def archive(place: Path) -> Iterator[tuple[Daemon, list[traffic.Message]]]:
    """A stopped daemon and its records, all of which are only in the bucket."""
    with running(place / "data", f"file:{place / 'bucket'}", *SETTINGS) as tierd:
        sent = daemon_ops.fill(tierd, "t", 3)
        daemon_ops.copy(tierd, roll=True)
        daemon_ops.evict(tierd)
        assert tierd.partition("t")["local_start"] == len(sent)
        assert tierd.stop() == 0
        yield tierd, sent


@pytest.fixture(autouse=True)
def _stop_daemon(archive: tuple[Daemon, list[traffic.Message]]) -> Iterator[None]:
    """Leave the daemon stopped for the next test, even after a failure."""
    yield
    archive[0].kill()


def _assert_log_intact(tierd: Daemon, place: Path, sent: list[traffic.Message]) -> None:
    """Have any change to the head published, then check that no records were deleted."""
    bases = daemon_ops.bases(place / "bucket", "t")
    daemon_ops.copy(tierd)
    head = daemon_ops.head(place / "bucket", "t")
    assert head["log_start"] == 0
    assert tierd.partition("t")["log_start"] == 0
    assert bases[0] == 0
    assert daemon_ops.bases(place / "bucket", "t") == bases
    daemon_ops.read_back(tierd, "t", sent)


def test_lost_checkpoint_is_recovered_from_the_bucket(
    archive: tuple[Daemon, list[traffic.Message]], place: Path
) -> None:
    tierd, sent = archive
    (place / "data" / "log-start-offset-checkpoint").unlink()
    tierd.start()
    _assert_log_intact(tierd, place, sent)
    assert tierd.stop() == 0
    assert "log start was lost, taken from the bucket" in tierd.log.read_text()


def test_tiering_cannot_be_disabled_for_evicted_topic(
    archive: tuple[Daemon, list[traffic.Message]], place: Path
) -> None:
    tierd, sent = archive
    untiered = Daemon(tierd.data, tierd.remote, None, (*SETTINGS, "--set", "remote.storage.enable=false"))
    output = daemon_ops.expect_startup_refused(untiered)
    assert f"remote.storage.enable=false for t-0, but its offsets 0 to {len(sent) - 1} are only in the bucket" in output
    tierd.start()
    _assert_log_intact(tierd, place, sent)
    assert tierd.stop() == 0


def test_unmounted_bucket_is_not_treated_as_a_new_one(
    archive: tuple[Daemon, list[traffic.Message]], place: Path
) -> None:
    tierd, sent = archive
    for path in (place / "data.tierd").glob("catalog.sqlite*"):
        path.unlink()
    (place / "bucket").rename(place / "elsewhere")
    (place / "bucket").mkdir()
    assert "but the state directory belongs to archive" in daemon_ops.expect_startup_refused(tierd)
    assert not list((place / "bucket").rglob("*.log"))
    (place / "bucket").rmdir()
    (place / "elsewhere").rename(place / "bucket")
    tierd.start()
    _assert_log_intact(tierd, place, sent)
    assert tierd.stop() == 0
