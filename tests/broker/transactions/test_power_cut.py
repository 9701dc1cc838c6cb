"""Power loss at every step of two-partition transactions, with fsync before each acknowledgement.

Afterwards every acknowledged outcome holds, each transaction is atomic, and none stays open.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import pytest

from broker.client import Client, batch
from broker.running import RunningBroker, settings
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from kit.harnesses.power_cut_machine import hang_up
from kit.seeds import seeds
from tierd.base.clock import SystemClock
from tierd.config.model import TransactionSettings
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.storage.format.batch import ControlType, parse_control
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.records import iter_records

pytestmark = pytest.mark.slow

PARTITIONS = 2
OUTCOMES = (True, False, True)


@dataclass
class Acknowledged:
    """The results that the client received."""

    ended: dict[int, bool] = field(default_factory=dict)
    """Whether each transaction was committed, by its number."""
    producers: list[tuple[int, int]] = field(default_factory=list)


@contextmanager
def booted(root: Path, disk: PowerCutDisk, dies_after: int | None = None) -> Iterator[tuple[RunningBroker, Client]]:
    """Run a broker and a client. Raise PowerCut after *dies_after* disk operations."""
    durable = {"tierd.acks.durability": "disk"}
    config = settings(root, set_overrides=durable, transactions=TransactionSettings(topic_partitions=1))
    broker = RunningBroker(config, None, SystemClock())
    broker.disk = disk
    disk.power_on()
    broker.start()
    try:
        with Client(broker.address) as client:
            disk.power_on(dies_after, lambda: hang_up(client._sock))
            yield broker, client
    except ConnectionError as error:
        raise PowerCut from error
    except AssertionError as error:
        if disk.dies_at is None or disk.steps < disk.dies_at:
            raise
        raise PowerCut from error  # a response sent during the power cut is lost
    finally:
        with suppress(PowerCut):
            broker.run(broker.broker.stop(quick=True))
        for directory in broker.directories:
            with suppress(PowerCut):
                broker.call(lambda directory=directory: directory.close(False))  # type: ignore[misc]
        broker.registry.close()
        broker.end()


def init(client: Client) -> tuple[int, int]:
    """Call InitProducerId as clients do, retrying until any open transaction has ended."""
    while True:
        answer = client.call(ApiKey.INIT_PRODUCER_ID, 5, transactional_id="x", transaction_timeout=60_000)
        if answer.error_code != ErrorCode.CONCURRENT_TRANSACTIONS:
            assert answer.error_code == ErrorCode.NONE
            return answer.producer_id, answer.producer_epoch


def produce(client, raw, partition):
    """Retry, as clients do, while the previous transaction's markers are still being written."""
    while True:
        code = client.produce("t", raw, partition, version=12, transactional_id="x").error_code
        if code != ErrorCode.CONCURRENT_TRANSACTIONS:
            return code


def work(client: Client, acked: Acknowledged) -> None:
    producer_id, epoch = init(client)
    acked.producers.append((producer_id, epoch))
    for number, commit in enumerate(OUTCOMES):
        for partition in range(PARTITIONS):
            raw = batch(
                1, size=number, producer_id=producer_id, producer_epoch=epoch, base_sequence=0, attributes=TRANSACTIONAL
            )
            assert produce(client, raw, partition) == ErrorCode.NONE
        ended = client.call(
            ApiKey.END_TXN, 5, transactional_id="x", producer_id=producer_id, producer_epoch=epoch, committed=commit
        )
        assert ended.error_code == ErrorCode.NONE
        acked.ended[number] = commit
        producer_id, epoch = ended.producer_id, ended.producer_epoch
        acked.producers.append((producer_id, epoch))


def visible(broker: RunningBroker, partition: int) -> set[int]:
    """Return the numbers of the transactions that a read_committed consumer sees. None may be open."""
    log = broker.log("t", partition)
    open_: dict[int, list[int]] = {}
    seen: set[int] = set()
    for header, raw in broker.call(lambda: list(log.batches())):
        (record,) = iter_records(raw, header)
        if not header.control:
            open_.setdefault(header.producer_id, []).append(len(bytes(record.value or b"")))
            continue
        written = open_.pop(header.producer_id, [])
        if parse_control(record)[0] == ControlType.COMMIT:
            seen.update(written)
    assert open_ == {}
    assert log.last_stable == log.log_end
    return seen


def check(broker: RunningBroker, client: Client, acked: Acknowledged) -> None:
    producer = init(client)
    assert all(known[0] != producer[0] or known[1] < producer[1] for known in acked.producers)
    seen = [visible(broker, partition) for partition in range(PARTITIONS)]
    assert seen[0] == seen[1]
    for number, commit in acked.ended.items():
        assert (number in seen[0]) is commit
    assert seen[0] <= {number for number, commit in enumerate(OUTCOMES) if commit}


def model(root: Path) -> PowerCutDisk:
    """Model all files except the registry, whose commits survive."""
    return PowerCutDisk(root, foreign=lambda path: root / "state" in path.parents)


def run_until_power_cut(root: Path, acked: Acknowledged, dies_after: int | None) -> PowerCutDisk:
    """Create the topic, then run transactions until the power is cut after *dies_after* operations."""
    root.mkdir()
    disk = model(root)
    with booted(root, disk) as (_, client):
        client.create("t", PARTITIONS)
        init(client)  # creates the coordinator's topic
    with suppress(PowerCut), booted(root, disk, dies_after) as (_, client):
        work(client, acked)
    return disk


@pytest.mark.parametrize("part", seeds(3, in_ci=1))
def test_transactions_are_atomic_across_power_loss(tmp_path: Path, part: int) -> None:
    whole = run_until_power_cut(tmp_path / "whole", Acknowledged(), None)
    decided = 0
    for dies_after in range(1 + 4 * part, whole.steps, 12):
        root, acked = tmp_path / f"life{dies_after}", Acknowledged()
        disk = run_until_power_cut(root, acked, dies_after)
        disk.lose_unsynced(Random(dies_after) if dies_after % 2 else None)
        try:
            with booted(root, model(root)) as (broker, client):
                check(broker, client, acked)
        except Exception as error:
            error.add_note(f"step {dies_after}: {disk.trace[-8:]}")
            raise
        decided += len(acked.ended)
    assert decided > 0
