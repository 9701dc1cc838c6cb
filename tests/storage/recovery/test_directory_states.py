"""`serve`, `import`, watch mode and the offline commands find the same records in generated directory states."""

import json
import random
import shutil
from functools import partial
from itertools import pairwise

import pytest

from kit.builders.kafka_log_dirs import (
    ImportHarness,
    expected,
    records_in,
    rename_segment,
    v0,
    v1_gzip,
    v2,
    write_partition,
    write_segment,
)
from kit.builders.logs import SMALL, DataDirectory, log_bytes
from kit.builders.watched_log_dir import FAR_MS, stable_to
from kit.harnesses.cli import tierd
from kit.servers.archive_daemon import tree
from tierd.storage.format import file_names
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.watch.log_dir_scanner import ScanResult, scan_log_dirs
from tierd.watch.pins.pin_directory import HardLinkHolder
from tierd.watch.pins.pin_store import PinStore

PARTITIONS = 30
SUFFIXES = (".log", ".index", ".timeindex")


class GeneratedPartition:
    """A partition directory in a state that a broker can leave behind, and the offsets that Kafka loads from it."""

    def __init__(self, rng, log_dir, name):
        self.rng = rng
        self.bounds = sorted({rng.choice((0, 0, 40)), *rng.sample(range(41, 120), rng.randint(4, 7))})
        encode, per_batch = rng.choice((v2, v2, v2, v1_gzip, v0)), rng.choice((1, 3))
        self.directory = write_partition(log_dir, name, self.bounds, encode, per_batch=per_batch)
        self.write = partial(write_segment, self.directory, encode=encode, per_batch=per_batch)
        self.offsets = list(range(self.bounds[0], self.bounds[-1]))
        self.expired = []
        """Deleted by retention. Watch mode still archives these while their files exist."""
        changes = (self.expire, self.compact, self.lose_indexes, self.preallocate, self.use_crlf)
        self.changes = [change.__name__ for change in changes if rng.random() < 0.6 and change() is None]

    @property
    def active_base(self):
        return self.bounds[-2]

    def expire(self):
        """Retention has renamed the first segment's log, and perhaps its indexes."""
        rename_segment(self.directory, self.bounds[0], new=".deleted", suffixes=SUFFIXES[: self.rng.randint(1, 3)])
        self.expired = list(range(self.bounds.pop(0), self.bounds[0]))
        self.offsets = self.offsets[len(self.expired) :]

    def compact(self):
        """The log cleaner is interrupted after any step of replacing one or two closed segments."""
        first = self.rng.randrange(len(self.bounds) - 2)
        group = self.bounds[first : min(first + self.rng.randint(2, 3), len(self.bounds) - 1)]
        base, stop = group[0], group[-1]
        kept = [offset for offset in range(base, stop) if offset == stop - 1 or self.rng.random() < 0.5]
        self.write(base, kept, mark=".cleaned")
        rename = partial(rename_segment, self.directory)
        steps = [partial(rename, base, ".cleaned", ".swap", [suffix]) for suffix in SUFFIXES]
        steps += [partial(rename, old, "", ".deleted", [suffix]) for old in group[:-1] for suffix in SUFFIXES]
        steps += [partial(rename, base, ".swap", "", [suffix]) for suffix in SUFFIXES]
        done = self.rng.randint(0, len(steps))
        for step in steps[:done]:
            step()
        if done >= len(SUFFIXES):
            self.offsets = [offset for offset in self.offsets if offset in kept or not base <= offset < stop]

    def lose_indexes(self):
        for path in sorted(self.directory.glob("*index")):
            if self.rng.random() < 0.4:
                path.unlink()

    def preallocate(self):
        for suffix, size_bytes in ((".log", 4096), (".index", 800), (".timeindex", 1200)):
            with (self.directory / f"{self.active_base:020}{suffix}").open("ab") as file:
                file.write(bytes(size_bytes))

    def use_crlf(self):
        for name in (file_names.PARTITION_METADATA, file_names.LEADER_EPOCH_CHECKPOINT):
            if (path := self.directory / name).exists():
                path.write_bytes(path.read_bytes().replace(b"\n", b"\r\n"))


def served(log_dir, root, *, clean):
    """The records and status figures of each partition after the daemon's recovery of a copy."""
    data_dir = DataDirectory(root)
    shutil.copytree(log_dir, data_dir.data)
    if not clean:
        (data_dir.data / file_names.CLEAN_SHUTDOWN).unlink()
    directory = data_dir.open(settings=SMALL)
    try:
        records = {str(name): records_in(log_bytes(log)) for name, log in directory.logs.items()}
        return records, {
            str(name): (log.log_start, log.log_end, log.size_bytes) for name, log in directory.logs.items()
        }
    finally:
        directory.close(clean=False)


def pinned(log_dir, pin_dir):
    """The records in the closed segments that watch mode keeps for its copier."""
    disk = PosixDisk()
    pins = PinStore(disk, HardLinkHolder(disk))
    pins.load(log_dir, pin_dir)
    found = {}
    for part, replica in scan_log_dirs(
        ScanResult(), [log_dir], wanted=lambda _: True, now_ms=FAR_MS
    ).replicas.by_id.items():
        pins.pin(replica, ends=stable_to(2**62))
        stock = pins.segments(part).stable
        assert all(segment.next_base == following.base for segment, following in pairwise(stock.closed))
        logs = ((stock.directory / file_names.log_file(s.base)).read_bytes()[: s.size_bytes] for s in stock.closed)
        found[str(replica.name)] = records_in(b"".join(logs))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(2, 20))])
def test_all_readers_find_the_same_records(seed, tmp_path, capsys):
    rng, place = random.Random(seed), ImportHarness(capsys, tmp_path)
    generated = {f"t-{n}": GeneratedPartition(rng, place.source, f"t-{n}") for n in range(PARTITIONS)}
    for mark in ("delete", "future", "stray"):
        write_partition(place.source, "old-0", [0, 5]).rename(place.source / f"old-0.{'a' * 32}-{mark}")
    records = {name: expected(partition.offsets) for name, partition in generated.items()}
    before = tree(place.source)

    def assert_same(found, wanted, reader):
        assert found.keys() == wanted.keys(), reader
        for name, partition in generated.items():
            assert found[name] == wanted[name], (reader, name, partition.changes)

    for clean in (True, False):
        found, figures = served(place.source, tmp_path / f"serve-{clean}", clean=clean)
        assert_same(found, records, f"serve, clean shutdown: {clean}")

    rows = json.loads(tierd(capsys, "status", "--json", "--data", place.source).out)["partitions"]
    offline = {f"t-{row['partition']}": (row["log_start"], row["log_end"], row["local_bytes"]) for row in rows}
    assert_same(offline, figures, "status")

    planned, done = place.run("--active", "--dry-run"), place.run("--active")
    assert (planned[0], done[0], planned[1]["bytes"]) == (0, 0, done[1]["bytes"]), done[1]["left"]
    assert_same(place.restored(), records, "import")

    closed = {
        name: expected(offset for offset in (*partition.expired, *partition.offsets) if offset < partition.active_base)
        for name, partition in generated.items()
    }
    assert tree(place.source) == before
    assert_same(pinned(place.source, tmp_path / "pins"), closed, "watch")
