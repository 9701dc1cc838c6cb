"""A simulated Kafka log directory: a real log, and the file operations of Kafka's retention."""

from dataclasses import dataclass, field
from pathlib import Path

from kit.builders.logs import SMALL, TOPIC_ID, TP, DataDirectory, fill
from tierd.base.files import Disk
from tierd.base.ids import PartitionId
from tierd.config.topic_settings import TopicSettings
from tierd.storage.format.file_names import parse_segment_file
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.watch.log_dir_scanner import ScanResult, scan_log_dirs
from tierd.watch.model.replicas import EndOffsets, PinnedSegments, Replica
from tierd.watch.pins.pin_directory import HardLinkHolder, PinHolder
from tierd.watch.pins.pin_store import PinStore

FAR_MS = 2**45


@dataclass
class WatchedLogDir:
    """Use `write` to append, `scan` to find the replica, and `pins` to pin segments."""

    root: Path
    settings: TopicSettings = SMALL
    last: ScanResult = field(default_factory=ScanResult)

    @property
    def log_dir(self) -> Path:
        return self.root / "data"

    @property
    def directory(self) -> Path:
        return self.log_dir / f"{TP}"

    @property
    def pin_dir(self) -> Path:
        return self.root / "data.tierd-pins"

    def write(self, batches: int, *, size: int = 100) -> None:
        """Append to the log, creating it if necessary."""
        data_dir = DataDirectory(self.root, self.settings)
        directory = data_dir.open()
        log = directory.logs.get(TP) or directory.create(TP, TOPIC_ID, self.settings)
        log.begin(log.leader_epoch + 1, 0)
        fill(log, batches, size=size)
        directory.close(clean=True)

    def scan(self) -> Replica:
        self.last = scan_log_dirs(self.last, [self.log_dir], wanted=lambda _: True, now_ms=FAR_MS)
        (replica,) = self.last.replicas.by_id.values()
        return replica

    def pins(self, disk: Disk | None = None, holder: PinHolder | None = None) -> PinStore:
        """Return a pin store as loaded at startup."""
        disk = disk or PosixDisk()
        pins = PinStore(disk, holder or HardLinkHolder(disk))
        pins.load(self.log_dir, self.pin_dir)
        return pins

    def rename(self, *bases: int) -> None:
        """Rename the segments' files to `.deleted`, the first step of Kafka's retention."""
        for path in self._files(*bases):
            path.rename(f"{path}.deleted")

    def delete(self, *bases: int) -> None:
        """Rename the segments' files and then delete them."""
        self.rename(*bases)
        for path in self.directory.glob("*.deleted"):
            path.unlink()

    def _files(self, *bases: int) -> list[Path]:
        files = [(path, parse_segment_file(path.name)) for path in self.directory.iterdir()]
        return [path for path, file in files if file and file.offset in bases and not file.mark]


PART = PartitionId(TOPIC_ID, 0)


def stable_to(offset: int, epoch: int = 2**30) -> EndOffsets:
    return EndOffsets(high_watermark=offset, last_stable=offset, leader_epoch=epoch)


def pinned_segments(pins: PinStore) -> PinnedSegments:
    segments = pins.segments(PART)
    assert segments is not None
    return segments


def bases_of(pins: PinStore) -> list[int]:
    return [segment.base for segment in pinned_segments(pins).closed]
