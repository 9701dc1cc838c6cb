"""The replay of the commit journal restores a log's own batches, reports damage, and never changes another log."""

import asyncio
import os
import shutil
import struct
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from crc32c import crc32c

from kit.builders.logs import SMALL, T0, TOPIC_ID, TP, DataDirectory, batch
from kit.fakes.power_cut_disk import PowerCutDisk, PowerCutFile
from kit.harnesses import compaction
from tierd.base.errors import DiskFull, StartRefused
from tierd.base.ids import PartitionId, Uuid
from tierd.broker.common.counters import Counters
from tierd.broker.maintenance.group_commit import GroupCommitter, LogFlusher
from tierd.broker.partitions.partition import Partition
from tierd.broker.partitions.registry import Registry
from tierd.config.topic_settings import TopicSettings
from tierd.daemon.startup import power_failure
from tierd.storage.format.file_names import COMMIT_JOURNAL, RECOVERY_POINT_CHECKPOINT
from tierd.storage.format.journal_file import FILE_HEADER_BYTES, SALT_BYTES, encode_block, encode_entry_header
from tierd.storage.log.log import Log
from tierd.storage.logdir.commit_journal import RESERVED_BYTES, read_journal
from tierd.storage.logdir.log_directory import LogDirectory

DISK = replace(SMALL, internal_segment_bytes=1000, tierd_acks_durability="disk")
COMPACTED = replace(DISK, cleanup_policy=frozenset({"compact"}))


class Host:
    """A data directory with one log. Each batch has one record, and a segment has five batches."""

    def __init__(self, root: Path, settings: TopicSettings = DISK) -> None:
        self.committed: dict[int, bytes] = {}
        root.mkdir()
        self.data_dir = DataDirectory(root, settings)
        self.data = self.data_dir.data
        self.journal_file = self.data / COMMIT_JOURNAL[0]
        self.start()
        self.data_dir.new_log(self.directory)

    @property
    def log(self) -> Log:
        return self.directory.logs[TP]

    def start(self) -> None:
        self.disk = self.data_dir.disk = PowerCutDisk(self.data_dir.root)
        self.was_complete = read_journal(self.data).is_complete
        self.directory: LogDirectory = self.data_dir.open()
        for log in self.directory.logs.values():
            log.begin(log.leader_epoch + 1, 0)

    def commit(self, count: int = 1, fill: bytes = b"v") -> None:
        """Append batches, each with a block of its own."""
        for _ in range(count):
            self.log.append(batch(size=120 // len(fill), fill=fill, at_ms=T0 + self.log.log_end), now_ms=T0)
            pieces: list[bytes] = []
            assert self.log.durability.copy_pending(pieces, self.directory.journal.free_bytes)
            self.directory.journal.write(pieces)
            self.committed[self.log.log_end - 1] = pieces[-1]
            self.log.durability.journaled(self.log.durability.mark_end())

    def flush(self) -> None:
        compaction.flush(self.log, active=True)

    def cut_power(self) -> None:
        self.directory.close(clean=False)
        self.disk.lose_unsynced()

    def read(self) -> dict[int, bytes]:
        return {header.base_offset: raw for header, raw in compaction.batches(self.log.directory)}

    def damage_block(self, offset: int) -> None:
        """Change a byte in the block with the batch at *offset*."""
        raw = bytearray(self.journal_file.read_bytes())
        raw[raw.index(self.committed[offset]) + 80] ^= 1
        self.journal_file.write_bytes(raw)

    def expect(self, batches: dict[int, bytes], gaps: tuple[tuple[int, int], ...] = ()) -> None:
        self.start()
        assert self.read() == batches
        assert self.log.gaps == gaps
        assert gaps or not self.list_quarantined()

    def list_quarantined(self) -> list[str]:
        return [name for name in self.data_dir.set_aside_files() if ".log" in name]


@pytest.fixture
def create_host(tmp_path: Path) -> Iterator[Callable[..., Host]]:
    hosts: list[Host] = []

    def create(settings: TopicSettings = DISK) -> Host:
        hosts.append(Host(tmp_path / str(len(hosts)), settings))
        return hosts[-1]

    yield create
    for host in hosts:
        host.directory.close(clean=False)


@pytest.fixture
def host(create_host: Callable[..., Host]) -> Host:
    return create_host()


def below(batches: dict[int, bytes], end: int) -> dict[int, bytes]:
    return {offset: raw for offset, raw in batches.items() if offset < end}


def copy_journal(source: Path, target: Path) -> None:
    for name in COMMIT_JOURNAL:
        shutil.copy(source / name, target / name)


def run_commits(directory: LogDirectory, use: Callable[[GroupCommitter], object]) -> None:
    async def run() -> None:
        with closing(LogFlusher(None, lambda _: None)) as flusher:
            errors: list[BaseException] = []
            commits = GroupCommitter([directory], flusher, Counters(), lambda _: None, errors.append)
            await asyncio.gather(*filter(asyncio.iscoroutine, [use(commits)]))  # type: ignore[call-overload]
            await commits.close()
            assert not errors

    asyncio.run(run())


@pytest.mark.parametrize("preallocate", [False, True])
def test_lost_segments_are_restored(create_host: Callable[..., Host], preallocate: bool) -> None:
    host = create_host(replace(DISK, preallocate=preallocate))
    host.commit(12)
    written = [bytes(raw) for _, raw in host.log.batches(0, 12)]
    host.cut_power()
    assert [path.stat().st_size for path in host.log.directory.glob("*.log")] == [0]
    for _ in range(2):  # The first startup flushes them.
        host.start()
        assert [bytes(raw) for _, raw in host.log.batches(0, 12)] == written
        assert (host.log.high_watermark, host.log.gaps, host.was_complete) == (12, (), True)
        assert not read_journal(host.data).entries
        host.cut_power()


# -- damage --


def test_torn_last_block_is_not_reported(host: Host) -> None:
    host.commit(4)
    written = host.read()
    host.cut_power()
    host.damage_block(3)
    host.expect(below(written, 3))
    assert host.was_complete


def test_damaged_block_in_the_middle_is_a_gap(host: Host) -> None:
    host.commit(8)
    written = host.read()
    host.cut_power()
    host.damage_block(2)
    host.expect({offset: written[offset] for offset in (0, 1, 5, 6, 7)}, ((2, 5),))
    assert not host.was_complete
    assert host.list_quarantined()


def test_offsets_after_a_damaged_block_are_not_reused(host: Host) -> None:
    host.commit(4)
    written = host.read()
    host.cut_power()
    host.damage_block(1)
    host.expect(below(written, 1), ((1, 4),))
    assert host.log.log_end == 4


def test_damaged_block_is_harmless_if_the_segment_has_its_batches(host: Host) -> None:
    host.commit(8)
    host.flush()
    written = host.read()
    host.cut_power()
    host.damage_block(2)
    host.expect(written)


def test_damage_before_the_journaled_batches_does_not_reuse_their_offsets(host: Host) -> None:
    host.commit(2)
    host.directory.close(clean=False)
    host.start()
    host.commit(2)
    host.flush()
    host.cut_power()
    with next(host.log.directory.glob("*.log")).open("r+b") as file:
        file.write(bytes(100))
    host.expect({}, ((0, 4),))


FILE_DAMAGE: dict[str, Callable[[Path], object]] = {
    "missing": Path.unlink,
    "empty": lambda path: path.write_bytes(b""),
    "only the header": lambda path: os.truncate(path, FILE_HEADER_BYTES),
    "truncated": lambda path: os.truncate(path, 300),
    "header": lambda path: path.write_bytes(path.read_bytes()[:14] + bytes(6) + path.read_bytes()[20:]),
}


@pytest.mark.parametrize("name", COMMIT_JOURNAL)
@pytest.mark.parametrize("damage", FILE_DAMAGE)
def test_damaged_file_makes_the_journal_incomplete(host: Host, name: str, damage: str) -> None:
    host.commit(3)
    host.flush()
    written = host.read()
    host.cut_power()
    FILE_DAMAGE[damage](host.data / name)
    host.expect(written)
    assert not host.was_complete
    assert read_journal(host.data).is_complete


def test_truncated_file_that_had_grown_makes_the_journal_incomplete(host: Host) -> None:
    journal = host.directory.journal
    for _ in range(20):
        journal.write([encode_entry_header(bytes(16), 0, 0, 1, 0, 100_000), bytes(100_000)])
    host.cut_power()
    assert read_journal(host.data).is_complete
    os.truncate(host.journal_file, RESERVED_BYTES + 250_000)
    assert not read_journal(host.data).is_complete


@pytest.mark.parametrize("is_damaged", [False, True])
def test_reboot_records_a_directory_without_its_journal(
    host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_damaged: bool
) -> None:
    host.commit()
    host.cut_power()
    if is_damaged:
        host.journal_file.unlink()
    with closing(Registry.open(tmp_path / "registry.sqlite")) as registry:
        for boot_id in ("1", "2"):
            monkeypatch.setenv("BOOT_ID", boot_id)
            power_failure.record_boot(registry, [host.data])
        assert power_failure._list_intact(registry) == (set() if is_damaged else {str(host.data)})


def test_block_of_a_failed_write_does_not_hide_the_one_with_its_number(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk fills while the file grows, after the block itself is written."""

    def write_and_fail(file: PowerCutFile, data: bytes, position: int) -> None:
        file._write(memoryview(data), position)
        file.fsync()
        raise DiskFull("no space for the zeros")

    journal = host.directory.journal
    journal.switch()
    journal.release_spare()
    with monkeypatch.context() as patch:
        patch.setattr(PowerCutFile, "pwrite", write_and_fail)
        with pytest.raises(DiskFull):
            journal.write([])
    journal.switch()
    host.commit()
    written = host.read()
    host.cut_power()
    host.expect(written)


def test_record_cannot_pass_for_a_block(host: Host) -> None:
    """This one would release all others. It is in a torn block, so the search for the next block reads it."""
    host.commit(2)
    written = host.read()
    host.commit(fill=bytes(encode_block(bytes(SALT_BYTES), 1000, 1000, 0)))
    host.cut_power()
    host.damage_block(2)
    host.expect(written)
    assert host.was_complete


def test_journal_of_a_later_release_refuses_the_startup(host: Host) -> None:
    host.commit()
    host.cut_power()
    raw = bytearray(host.journal_file.read_bytes())
    struct.pack_into(">I", raw, 8, 2)
    struct.pack_into(">I", raw, FILE_HEADER_BYTES - 4, crc32c(raw[: FILE_HEADER_BYTES - 4]))
    host.journal_file.write_bytes(raw)
    with pytest.raises(StartRefused, match="later release"):
        host.data_dir.open()
    assert host.journal_file.read_bytes() == raw


def test_clean_shutdown_leaves_no_journal(host: Host) -> None:
    host.commit(7)
    written = host.read()
    host.directory.close(clean=True)
    host.disk.lose_unsynced()
    assert not list(host.data.glob("tierd-journal*"))
    host.expect(written)


def test_log_is_flushed_while_a_full_disk_has_no_journal(host: Host) -> None:
    host.directory.journal.remove()
    partition = Partition(host.log, PartitionId(TOPIC_ID, 0), internal=False)
    host.log.append(batch(), now_ms=T0)
    run_commits(host.directory, lambda commits: commits.commit([(partition, 1)]))
    run_commits(host.directory, lambda commits: commits.request(partition))  # as for a duplicate batch
    written = host.read()
    host.cut_power()
    host.expect(written)


# -- other logs --


def test_recreated_topic_gets_nothing_of_the_deleted_one(host: Host) -> None:
    host.commit(7)
    host.directory.remove(TP)
    host.directory.create(TP, Uuid(b"x" * 16), DISK).begin(0, 0)
    host.commit(fill=b"n")
    written = host.read()
    host.cut_power()
    host.expect(written)


def test_truncated_segment_keeps_its_recorded_gap(host: Host, tmp_path: Path) -> None:
    host.commit(8)
    host.flush()
    written = host.read()
    host.cut_power()
    copy_journal(host.data, tmp_path)
    host.journal_file.unlink()
    with min(host.log.directory.glob("*.log")).open("r+b") as file:
        file.truncate(2 * len(written[0]) + 10)
    kept = {offset: written[offset] for offset in (0, 1, 5, 6, 7)}
    host.expect(kept, ((2, 5),))
    quarantined = host.list_quarantined()
    host.cut_power()
    copy_journal(tmp_path, host.data)
    host.expect(kept, ((2, 5),))
    assert host.list_quarantined() == quarantined


def test_compacted_records_do_not_return(create_host: Callable[..., Host]) -> None:
    host = create_host(COMPACTED)
    host.commit(12)
    host.flush()
    host.directory.checkpoint_job([RECOVERY_POINT_CHECKPOINT])()  # as the broker's cleaner does
    assert compaction.clean(host.log, T0 + 1000, disk=host.disk)
    host.commit(2)
    written = host.read()
    assert 0 not in written
    host.cut_power()
    host.expect(written)


@pytest.mark.parametrize("remove", [Log.move_log_start, Log.evict])
def test_deleted_segments_do_not_return(create_host: Callable[..., Host], remove: Callable[[Log, int], int]) -> None:
    host = create_host(replace(DISK, remote_storage_enable=remove is Log.evict))
    host.commit(12)
    host.flush()
    assert remove(host.log, 10) == 10
    host.disk.fsync_dir(host.log.directory)
    host.commit(2)
    written = host.read()
    host.cut_power()
    host.expect(written)
    assert host.log.local_start == 10


def move(source: Host, target: Host) -> None:
    log = source.log
    run_commits(target.directory, lambda commits: commits.empty_journal(target.directory))
    copy = target.directory.copy_of(log, source.directory)
    copy.begin()
    log.settle_files()
    copy.round(*log.active_log())
    target.directory.take_in(log, copy)
    source.directory.let_go(TP)


def test_moved_log_leaves_its_entries_behind(create_host: Callable[..., Host]) -> None:
    first, second = create_host(), create_host()
    second.directory.remove(TP)
    first.commit(7)
    move(first, second)
    second.commit(2)
    written = second.read()
    first.cut_power()
    second.cut_power()
    second.expect(written)
    first.start()
    assert not first.directory.logs


def test_log_that_moves_back_does_not_meet_its_earlier_entries(create_host: Callable[..., Host]) -> None:
    first, second = create_host(COMPACTED), create_host(COMPACTED)
    second.directory.remove(TP)
    first.commit(12)
    move(first, second)
    assert compaction.clean(second.log, T0 + 1000, disk=second.disk)
    move(second, first)
    first.commit(2)
    written = first.read()
    first.cut_power()
    first.expect(written)


def test_partition_rolled_back_to_an_earlier_run_has_a_gap(host: Host, tmp_path: Path) -> None:
    host.commit(2)
    older, folder = host.read(), host.log.directory
    shutil.copytree(folder, tmp_path / "older")
    host.commit(1)
    host.directory.close(clean=False)
    host.start()
    host.commit(4)
    host.cut_power()
    shutil.rmtree(folder)
    shutil.copytree(tmp_path / "older", folder)
    host.expect(older, ((2, 7),))


def test_partition_rolled_back_within_the_journal_is_restored(host: Host, tmp_path: Path) -> None:
    host.commit(2)
    folder = host.log.directory
    shutil.copytree(folder, tmp_path / "older")
    host.commit(5)
    written = host.read()
    host.cut_power()
    shutil.rmtree(folder)
    shutil.copytree(tmp_path / "older", folder)
    host.expect(written)


def test_journal_of_an_earlier_run_changes_nothing(host: Host, tmp_path: Path) -> None:
    host.commit(3)
    copy_journal(host.data, tmp_path)
    host.cut_power()
    host.start()
    host.commit(4)
    host.flush()
    written = host.read()
    host.cut_power()
    copy_journal(tmp_path, host.data)
    host.expect(written)


@pytest.mark.parametrize(("count", "gaps"), [(0, ((2, 7),)), (1, ((3, 7),)), (9, ())])
def test_stale_journal_does_not_change_what_another_program_has_written(
    host: Host, tmp_path: Path, count: int, gaps: tuple[tuple[int, int], ...]
) -> None:
    """That program does not know the journal, so it has assigned the offsets from 2 on again, in a new epoch."""
    host.commit(2)
    host.flush()
    host.commit(5)
    host.cut_power()
    copy_journal(host.data, tmp_path)
    host.journal_file.unlink()
    host.start()
    host.commit(count, fill=b"k")
    host.flush()
    written = host.read()
    host.cut_power()
    copy_journal(tmp_path, host.data)
    host.start()
    assert (host.read(), host.log.gaps) == (written, gaps)
    assert host.list_quarantined()
