"""Fetches race with eviction, compaction, the read cache and tierer restarts, and must return the produced batches."""

import os
import random
import signal
import threading
import time
from collections import Counter
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from functools import partial

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from kit.fault_injection import traced_read_path
from kit.fault_injection.traced_read_path import BROKER, COMPACTED_TOPIC, FAULTY_BROKER, Event, count_events
from kit.paths import KIT
from kit.servers import secured_daemon
from kit.workloads.racing_fetches import ErraticConsumer, Ledger, WrongBatch, produce

pytestmark = pytest.mark.e2e

PARTITIONS = 6
CONSUMERS = 12
MAX_LOCAL_SEGMENTS = 6
"""The producer waits at this number, or segments would expire before a slow machine has uploaded them."""
KILL_INTERVAL_S = 30
"""More frequent kills would keep the tierer in its restart backoff."""
OVERTIME_S = 200
"""How much longer a run may take on a slow machine, until every race has occurred."""
LONG_RUN_EVENTS = set(Event) - {Event.CACHE_FILE_DELETED_IN_FLIGHT}
"""The cache keeps the files in use, so only retention or a new tierer deletes one. That is too rare to require."""
SHORT_RUN_EVENTS = LONG_RUN_EVENTS - {Event.COMPACTED_IN_FLIGHT, Event.CACHE_FILE_REPLACED}
DAEMON_SETTINGS = {
    "log.retention.check.interval.ms": 100,
    "log.cleaner.backoff.ms": 100,
    "remote.first.range.bytes": "64KiB",
    "remote.range.bytes": "256KiB",
}
TIERED = {
    "internal.segment.bytes": "65536",
    "local.retention.bytes": "130000",
    "retention.bytes": "600000",
    "file.delete.delay.ms": "0",
    "tierd.delete.delay.ms": "0",
}
TOPICS = {
    "tiered": TIERED,
    COMPACTED_TOPIC: TIERED | {"cleanup.policy": "compact,delete", "min.cleanable.dirty.ratio": "0.01"},
}


@pytest.fixture(autouse=True)
def _importable_kit(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", f"{KIT.parent}:{KIT.parent.parent}")


def create_topics(address):
    admin = AdminClient({"bootstrap.servers": address})
    for created in admin.create_topics(
        [NewTopic(name, PARTITIONS, 1, config=TOPICS[name]) for name in TOPICS]
    ).values():
        created.result(60)


def has_space(daemon, partition):
    topic, number = partition
    return len(list((daemon.data / f"{topic}-{number}").glob("*.log"))) < MAX_LOCAL_SEGMENTS


def run_races(root, role, duration_s, required, seed=1):
    """Run for *duration_s*, and until the *required* events have occurred. Return the counts, or raise WrongBatch."""
    rng, stop, counts, events = random.Random(seed), threading.Event(), Counter(), root / "events"
    ledger = Ledger([(topic, number) for topic in TOPICS for number in range(PARTITIONS)], COMPACTED_TOPIC)
    words = ["--remote", f"file://{root}/bucket", *(f"--set={name}={value}" for name, value in DAEMON_SETTINGS.items())]
    program = "-m", traced_read_path.MODULE, str(events), role
    with (
        secured_daemon.running(root, "", *words, program=program) as secured,
        ThreadPoolExecutor(1 + CONSUMERS) as pool,
    ):
        daemon = secured.daemon
        create_topics(daemon.address)
        listeners = [(daemon.address, None), (secured.address("TLS"), secured.authority.client())]
        clients = [pool.submit(produce, daemon.address, ledger, stop, partial(has_space, daemon))]
        for number in range(CONSUMERS):
            consumer = ErraticConsumer(*listeners[number % 2], ledger, stop, rng.random(), is_slow=number >= 4)
            clients.append(pool.submit(consumer.run))
        end = time.monotonic() + duration_s
        next_kill = time.monotonic() + min(KILL_INTERVAL_S, duration_s / 2)
        try:
            while not wait(clients, 0.5, FIRST_EXCEPTION).done and (now := time.monotonic()) < end + OVERTIME_S:
                if now >= end and counts["tierer kills"] and count_events(events).keys() >= required:
                    break
                if now >= next_kill:
                    for pid in daemon.tierer_pids():
                        os.kill(pid, signal.SIGKILL)
                        counts["tierer kills"] += 1
                    next_kill = now + KILL_INTERVAL_S * rng.uniform(1, 2)
        finally:
            stop.set()
        for client in sorted(clients, key=lambda client: not isinstance(client.exception(), WrongBatch)):
            counts += client.result()
        assert daemon.stop(timeout_s=120) == 0
    return counts + count_events(events)


@pytest.mark.parametrize(
    ("duration_s", "events"),
    [(7, SHORT_RUN_EVENTS), pytest.param(240, LONG_RUN_EVENTS, marks=pytest.mark.chaos)],
    ids=["short", "long"],
)
def test_fetched_batches_equal_the_produced_ones(tmp_path, duration_s, events):
    counts = run_races(tmp_path, BROKER, duration_s, events)
    print(dict(counts))
    required = [*events, "tierer kills", "batches checked", "batches checked over TLS"]
    assert [name for name in required if not counts[name]] == []
    assert [name for name in counts if str(name).startswith("closed by the broker")] == []


@pytest.mark.chaos
def test_descriptor_that_is_closed_early_is_detected(tmp_path):
    with pytest.raises(WrongBatch) as caught:
        run_races(tmp_path, FAULTY_BROKER, 60, set())
    print(caught.value)
