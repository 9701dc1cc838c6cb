"""The capability probe runs its checks in parallel, and once for all concurrent writers."""

import threading
from collections import Counter

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.remote.errors import AccessRefused
from tierd.remote.stores.s3.capability_probe import Prober
from tierd.remote.transfer.scheduler import TransferScheduler

WAIT_S = 30


@pytest.fixture
def store():
    return MemoryStore(FakeClock())


@pytest.fixture
def transfers():
    return TransferScheduler()


def test_checks_before_a_conditional_write_run_in_parallel(store, transfers):
    first_writes, writers = threading.Barrier(3, timeout=WAIT_S), set()

    def before(operation, key):
        if len(writers) < 3 and operation == "put":
            writers.add(threading.get_ident())
            first_writes.wait()

    store.before = before
    assert Prober(store, "p/", FakeClock(), transfers).has_conditional_writes()
    assert not list(store.list(""))


def test_writers_that_occupy_every_thread_share_one_probe(store, transfers):
    requests = Counter()
    store.before = lambda operation, key: requests.update([(operation, key)])
    Prober(store, "p/", FakeClock()).prepare_put(conditional=True)
    alone = requests.total()
    requests.clear()
    prober = Prober(store, "p/", FakeClock(), transfers)
    with transfers.group() as group:
        list(group.imap(lambda _: prober.prepare_put(conditional=True), range(2 * transfers.width)))
    assert requests.total() == alone


def test_failed_check_is_repeated_by_the_next_writer(store, transfers):
    def refuse(operation, key):
        raise AccessRefused("denied")

    prober = Prober(store, "p/", FakeClock(), transfers)
    store.before = refuse
    with pytest.raises(AccessRefused):
        prober.prepare_put(conditional=False)
    store.before = lambda operation, key: None
    assert prober.report().checksum_verified
