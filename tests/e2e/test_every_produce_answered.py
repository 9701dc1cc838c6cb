"""Every pipelined Produce request gets a response unless the broker is killed."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from broker.client import Client, batch
from e2e.disks import connect
from kit.clients.transactions import SMALL
from kit.servers.daemon import Daemon, running
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.storage.format.batch_header import TRANSACTIONAL

pytestmark = pytest.mark.e2e

IN_FLIGHT = 5
RECORDS = 3
WRITERS = 2
ROUNDS = 30
"""Rounds per writer between two kills."""


class Unanswered(AssertionError):
    """A client waited for a minute, or lost its connection to a running broker."""


@dataclass
class Kills:
    begun: int = 0
    over: int = 0


@dataclass
class Writer:
    """*name* is the transactional id. A writer without one writes to a topic that acknowledges after fsync."""

    daemon: Daemon
    kills: Kills
    stop: threading.Event
    name: str | None
    rounds: int = 0
    moved: threading.Condition = field(default_factory=threading.Condition)
    failed: list[BaseException] = field(default_factory=list)

    def run(self) -> None:
        try:
            while not self.stop.is_set():
                self._connected()
        except (AssertionError, OSError) as error:
            self.failed.append(error)
        with self.moved:
            self.moved.notify_all()

    def _connected(self) -> None:
        """Write until the broker is killed or the writer is stopped."""
        seen = self.kills.over
        try:
            with connect(self.daemon) as client:
                while not self.stop.is_set():
                    self._round(client)
                    with self.moved:
                        self.rounds += 1
                        self.moved.notify_all()
        except TimeoutError as error:
            raise Unanswered(f"{self.name} has no answer after {self.rounds} rounds") from error
        except ConnectionError as error:
            if self.kills.begun == seen:
                raise Unanswered(f"{self.name} lost its connection: {error}") from error

    def _round(self, client: Client) -> None:
        if self.name is None:
            self._pipelined(client, "disk", {})
            return
        initialized = client.call(
            ApiKey.INIT_PRODUCER_ID, 5, transactional_id=self.name, transaction_timeout=60_000, producer_id=-1,
            producer_epoch=-1,
        )  # fmt: skip
        if initialized.error_code == ErrorCode.NONE:  # otherwise the previous transaction is still completing
            producer = {"producer_id": initialized.producer_id, "producer_epoch": initialized.producer_epoch}
            self._pipelined(client, "t", {**producer, "attributes": TRANSACTIONAL}, self.name)
            client.call(ApiKey.END_TXN, 5, transactional_id=self.name, committed=True, **producer)

    def _pipelined(self, client: Client, topic: str, producer: dict[str, int], name: str | None = None) -> None:
        """Send IN_FLIGHT requests, then check that their responses arrive in order. Error codes do not matter here."""
        first = client._number + 1
        for number in range(IN_FLIGHT):
            given = {**producer, "base_sequence": RECORDS * number} if producer else {}
            rows = [{"name": topic, "partition_data": [{"index": 0, "records": batch(RECORDS, **given)}]}]
            client.send(ApiKey.PRODUCE, 12, transactional_id=name, acks=-1, timeout=5000, topic_data=rows)
        for number in range(first, first + IN_FLIGHT):
            assert int.from_bytes(client.frame()[:4], "big") == number


@contextmanager
def writing(daemon: Daemon, kills: Kills) -> Iterator[list[Writer]]:
    stop = threading.Event()
    names = [*(f"x{number}" for number in range(WRITERS)), None]
    writers = [Writer(daemon, kills, stop, name) for name in names]
    threads = [threading.Thread(target=writer.run) for writer in writers]
    for thread in threads:
        thread.start()
    try:
        yield writers
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def wait_for_rounds(writers: list[Writer]) -> None:
    """Wait until each writer has completed ROUNDS more rounds."""
    for writer in writers:
        to = writer.rounds + ROUNDS
        with writer.moved:
            assert writer.moved.wait_for(lambda: bool(writer.failed) or writer.rounds >= to, 120), writer.name  # noqa: B023
        assert not writer.failed, writer.failed


def write_through_kills(root: Path, times: int) -> None:
    with running(root / "data", f"file:{root / 'bucket'}", "--set", "segment.bytes=1MiB", *SMALL) as daemon:
        with connect(daemon) as client:
            client.create("t")
            client.create("disk", tierd_acks_durability="disk")
        kills = Kills()
        with writing(daemon, kills) as writers:
            for _ in range(times):
                wait_for_rounds(writers)
                kills.begun += 1
                daemon.kill()
                daemon.start()
                kills.over += 1
            wait_for_rounds(writers)
        assert [failed for writer in writers for failed in writer.failed] == []
        daemon.stop()


def test_every_produce_is_answered_across_a_kill(tmp_path: Path) -> None:
    write_through_kills(tmp_path, 1)


@pytest.mark.chaos
@pytest.mark.timeout(0)
def test_every_produce_is_answered_through_many_kills(tmp_path: Path) -> None:
    write_through_kills(tmp_path, 20)
