"""A daemon that goes through repeated power cuts, a client workload, and the invariants checked at every boot."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from random import Random

from broker.client import Client
from kit.checkers.partition_history import Batch, PartitionHistory, archived, batches
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from kit.harnesses import bucket
from kit.harnesses.power_cut_machine import HANG_S, Machine, MachineRun, hang_up
from tierd.base.ids import Uuid
from tierd.protocol.codes import ErrorCode
from tierd.storage.format.file_names import CLEAN_SHUTDOWN
from tierd.storage.log.log import Log
from tierd.storage.logdir.commit_journal import read_journal

SMALL = {"internal.segment.bytes": "4000", "index.interval.bytes": "500", "file.delete.delay.ms": "1000"}
KEPT, SHORT = "kept", "short"
SHORT_SETTINGS = {"retention.bytes": "30000", "local.retention.bytes": "1"}
STEPS = 200
"""The approximate number of disk steps in a boot and a short workload."""
CHANGES = 25
"""The approximate number of bucket writes in the same period."""


class DataLoss(Enum):
    """How much of the data that was written but not fsynced is lost."""

    ALL = auto()
    SOME = auto()
    """A random part, as on real file systems: a closed segment may be truncated although later ones exist."""
    NOTHING = auto()
    """`kill -9`: the page cache survives."""


class Refused(AssertionError):
    """An error response, which is allowed only while the power is being cut."""


def succeeded(error_code: int) -> None:
    if error_code:
        raise Refused(ErrorCode(error_code).name)


class PowerCutClient(Client):
    """A client that disconnects when the power is cut, since no response can follow."""

    def __init__(self, address: tuple[str, int], boot: MachineRun) -> None:
        super().__init__(address)
        self._sock.settimeout(2 * HANG_S)
        boot.on_cut.append(lambda: hang_up(self._sock))
        if boot.is_off:  # the power was cut while connecting
            hang_up(self._sock)


@dataclass
class PowerCutScenario:
    machine: Machine
    rng: Random
    histories: dict[str, PartitionHistory] = field(default_factory=dict)
    ids: dict[str, str] = field(default_factory=dict)
    pending_topic: str | None = None
    """A topic whose creation was requested but not acknowledged."""
    epoch: int = -1
    producer_id: int = -1
    unsynced_disk: PowerCutDisk | None = None
    """After a `kill -9`, the disk model with its unsynced writes."""
    holes: bool = False
    """Whether an older data directory may have left gaps that no boot has checked yet."""
    recover: bool = False
    """Whether this is a new machine that starts from the bucket alone."""
    crashes: list[str] = field(default_factory=list)
    """A description of each power cut, for failure output."""

    # -- boots --

    def run_boot(
        self,
        workload: Callable[[MachineRun, PowerCutClient], None],
        *,
        dies_after: int | None = None,
        tierer_dies: str | None = None,
        loss: DataLoss = DataLoss.ALL,
    ) -> None:
        """Boot, check the invariants and run *workload*. Cut the power at the given step, or else afterwards."""
        boot = MachineRun(
            self.machine, dies_after=dies_after, tierer_dies=tierer_dies, disk=self.unsynced_disk, recover=self.recover
        )
        try:
            with booted(boot) as client:
                self.check(boot, client)
                workload(boot, client)
                boot.cut()
        except PowerCut, ConnectionError, Refused:
            if not boot.is_off:
                raise
        finally:
            boot.end()
            self.crashes.append(f"{loss.name} {tierer_dies or ''} step {boot.disk.steps}, after {boot.disk.trace[-6:]}")
        if not self.holes:
            self._raise_floors(boot)
        self.unsynced_disk = boot.disk if loss is DataLoss.NOTHING else None
        if self.unsynced_disk is None:
            boot.disk.lose_unsynced(self.rng if loss is DataLoss.SOME else None)
            self.machine.corrupt_cache(self.rng)
            assert has_complete_journal(self.machine.data)

    def check(self, boot: MachineRun, client: PowerCutClient) -> None:
        """Check the invariants of a boot."""
        assert boot.epoch > self.epoch
        self.epoch = boot.epoch
        self._find_topics(client)
        for topic, history in self.histories.items():
            found = archived(self.machine.bucket, topic, self.ids[topic], 0)
            self._check_topic(boot, client, topic)
            history.check_bucket(found)
            if self.unsynced_disk is None:
                history.floor = history.end  # a boot must not endanger data that was already durable
        self.holes = False
        given = client.call(22, 4, transactional_id=None, transaction_timeout_ms=0)
        succeeded(given.error_code)
        producer_id = given.producer_id
        assert producer_id > self.producer_id, "a producer id was reused"
        self.producer_id = producer_id

    def _raise_floors(self, boot: MachineRun) -> None:
        """Require flushed and uploaded records to exist from now on."""
        flushed = {topic: log.recovery_point for (topic, _), log in boot.logs().items()}
        for topic, history in self.histories.items():
            history.floor = max(history.floor, flushed.get(topic, 0), self.bucket_end(topic))

    def _find_topics(self, client: PowerCutClient) -> None:
        """Check that the acknowledged topics exist with their ids."""
        there = {topic.name: str(Uuid(topic.topic_id.bytes)) for topic in client.call(3, 12, topics=None).topics}
        if self.pending_topic is not None and self.pending_topic in there:
            self.histories[self.pending_topic] = PartitionHistory()
        self.pending_topic = None
        for topic in self.histories:
            assert topic in there, f"{topic} is gone"
            assert self.ids.setdefault(topic, there[topic]) == there[topic]

    def _check_topic(self, boot: MachineRun, client: PowerCutClient, topic: str) -> None:
        """Read the whole topic, and check that the producer's last batch is recognized as a duplicate."""
        history = self.histories[topic]
        found, start, end = read_all(client, topic, boot.logs()[topic, 0])
        history.survived(found, start, end, holes=self.holes)
        if history.sent and history.end == end:
            again = client.produce(topic, history.sent[-1].raw)
            succeeded(again.error_code)
            assert again.base_offset == history.sent[-1].first

    def bucket_end(self, topic: str) -> int:
        found = archived(self.machine.bucket, topic, self.ids.get(topic, ""), 0)
        return found[-1].next_base if found else 0

    # -- workloads --

    def create(self, client: PowerCutClient, topic: str, config: dict[str, str] | None = None) -> None:
        self.pending_topic = topic
        made = client.create(topic, 1, **(config or {}))
        succeeded(made.error_code)
        self.histories[topic], self.pending_topic = PartitionHistory(), None
        self.ids[topic] = str(Uuid(made.topic_id.bytes))

    def produce(self, boot: MachineRun, client: PowerCutClient, topic: str, count: int) -> None:
        history = self.histories[topic]
        for _ in range(count):
            now_ms = self.machine.clock.now_ms()
            raw = history.make(self.rng.randint(1, 5), self.rng.randint(20, 800), now_ms, boot.epoch)
            answer = client.produce(topic, raw)
            succeeded(answer.error_code)
            history.acknowledged(answer.base_offset)
            history.floor = history.end
            history.log_start = max(history.log_start, answer.log_start_offset)

    def copy(self, boot: MachineRun, *, roll: bool) -> None:
        boot.run_command("copy", roll=roll, wait=True)

    def work(self, boot: MachineRun, client: PowerCutClient, *, operations: int = 40) -> None:
        """Run random operations until the power is cut or their number is reached."""
        for topic, config in ((KEPT, {}), (SHORT, SHORT_SETTINGS)):
            if topic not in self.histories:
                self.create(client, topic, config)
        choice: list[Callable[[], object]] = [
            lambda: self.produce(boot, client, KEPT, self.rng.randint(1, 12)),
            lambda: self.produce(boot, client, SHORT, self.rng.randint(1, 12)),
            lambda: self.copy(boot, roll=self.rng.random() < 0.5),
            lambda: boot.run_command("copy", roll=True),
            lambda: boot.run_command("evict"),
            lambda: self.machine.clock.advance(10_000),
            lambda: self.create(client, f"new-{len(self.histories)}"),
        ]
        for _ in range(operations):
            self.rng.choices(choice, (4, 3, 2, 1, 2, 2, 0.3))[0]()

    def save_and_copy(self, boot: MachineRun, client: PowerCutClient) -> None:
        """Back up the catalog, then upload more segments."""
        self.work(boot, client, operations=3)
        self.machine.save_catalog(self.backup_path)
        self.copy_more(boot, client)

    def copy_more(self, boot: MachineRun, client: PowerCutClient) -> None:
        for topic in (KEPT, SHORT):
            self.produce(boot, client, topic, 8)
        self.copy(boot, roll=True)
        self.work(boot, client, operations=3)

    @property
    def backup_path(self) -> Path:
        return self.machine.work_dir / "older"

    def restore_old_data(self) -> None:
        """Restore an older data directory. Of the newer records, only the uploaded ones must survive."""
        self.machine.restore_data(self.backup_path)
        self.holes = True
        for history in self.histories.values():
            history.floor = 0

    def verify_final_state(self, *, owned: bool = True) -> None:
        """Boot a last time, upload and evict everything, and read it back. With *owned*, no object may be orphaned."""
        boot = MachineRun(self.machine, disk=self.unsynced_disk)
        try:
            with booted(boot) as client:
                self.check(boot, client)
                self.work(boot, client, operations=4)
                for topic in self.histories:
                    self.produce(boot, client, topic, 3)
                self.copy(boot, roll=True)
                boot.run_command("evict")
                for topic, history in self.histories.items():
                    assert self.bucket_end(topic) == boot.logs()[topic, 0].local_start == history.end
                    self._check_topic(boot, client, topic)
                    history.check_bucket(archived(self.machine.bucket, topic, self.ids[topic], 0))
        finally:
            boot.end(clean=True)
        if owned:
            assert bucket.find_orphans(bucket.in_folder(self.machine.bucket), self.machine.state) == []


def has_complete_journal(data: Path) -> bool:
    """Return whether a startup after a power cut finds the commit journal intact, or does not need it."""
    return read_journal(data).is_complete or (data / CLEAN_SHUTDOWN).exists() or not any(data.glob("*/*.log"))


@contextmanager
def booted(boot: MachineRun) -> Iterator[PowerCutClient]:
    client = PowerCutClient(boot.start(), boot)
    with client:
        yield client


class EmptyFetch(AssertionError):
    """A fetch below the log end offset returned neither records nor an error."""


def read_all(client: PowerCutClient, topic: str, log: Log) -> tuple[list[Batch], int, int]:
    """Return all batches and the log start and end offsets. Retry if retention or eviction interferes.

    A fetch in a gap at the end of the log waits for the next append, so reading stops before such a gap.
    """

    def offset(which: int) -> int:
        response = client.list_offsets(topic, which)
        succeeded(response.error_code)
        return int(response.offset)

    start, end = offset(-2), offset(-1)
    local_start = log.local_start
    readable_end = next((gap_start for gap_start, gap_stop in log.gaps if gap_stop == end), end)
    try:
        return read(client, topic, start, readable_end), start, end
    except Refused as error:
        if topic != SHORT or str(error) != ErrorCode.OFFSET_OUT_OF_RANGE.name or offset(-2) <= start:
            raise
    except EmptyFetch:  # a remote read that retention or eviction overtakes may also return no records
        if offset(-2) <= start and log.local_start == local_start:
            raise
    return read_all(client, topic, log)


def read(client: PowerCutClient, topic: str, start: int, end: int) -> list[Batch]:
    """Return the batches in [start, end) from either tier."""
    found: list[Batch] = []
    while start < end:
        answer = client.fetch(topic, start, max_wait=HANG_S * 1000)
        succeeded(answer.error_code)
        got = batches(answer.records or b"")
        if not got:
            raise EmptyFetch(f"no records at offset {start} of {topic}, which ends at {end}")
        found += got
        start = got[-1][0].next_offset
    return found
