"""Concurrent clients on a slow disk: the log and memory agree, and each epoch has one owner."""

import asyncio
import dataclasses
from random import Random

import pytest

from tierd.base.retry import Backoff
from tierd.broker.transactions import coordinator
from tierd.broker.transactions.ports import VerificationQuery
from tierd.broker.transactions.state_machine import TV2, Producer, TransactionError
from tierd.protocol.codes import ErrorCode

from .harness import TIMEOUT_MS, A, B, CoordinatorHarness, S, run

NAMES = ("x", "y")
CLIENTS, REQUESTS = 4, 60
LAST_CLIENT_DISCONNECTS = 160
"""A seed with which a change is still being written when the last client has disconnected."""


class Simulation:
    def __init__(self, harness: CoordinatorHarness, rng: Random) -> None:
        self._harness = harness
        self._rng = rng
        self._owners: dict[tuple[str, int, int], int] = {}
        """Which client was given which id and epoch."""
        self._disk: list[asyncio.Future[None]] = []

    async def live(self) -> None:
        self._harness.log.slow = self._disk
        clients = [asyncio.create_task(self._client(number)) for number in range(CLIENTS)]
        while not all(client.done() for client in clients):
            await asyncio.sleep(0)
            self._inject_faults()
            if self._rng.random() < 0.002:
                self._rng.choice(clients[1:]).cancel()  # a disconnect; the first client always stays
        for client in clients:
            assert client.cancelled() or client.exception() is None, client
        await self._clear_faults()

    def _inject_faults(self) -> None:
        """Complete some pending fsyncs, and sometimes fail or restore a partition."""
        for future in self._disk:
            if not future.done() and self._rng.random() < 0.3:
                future.set_result(None)
        errors = self._harness.markers.errors
        if self._rng.random() < (0.05 if errors else 0.001):
            self._harness.markers.errors = {} if errors else {self._rng.choice((A, B)): ErrorCode.KAFKA_STORAGE_ERROR}

    async def _clear_faults(self) -> None:
        self._harness.log.slow, self._harness.markers.errors = None, {}
        for future in self._disk:
            if not future.done():
                future.set_result(None)
        for name in NAMES:
            await self._harness.until(name, S.EMPTY, S.ONGOING, S.COMPLETE_ABORT, S.COMPLETE_COMMIT)

    async def _client(self, number: int) -> None:
        owned: dict[str, Producer] = {}
        requests = 0
        while requests < REQUESTS:
            name = self._rng.choice(NAMES)
            try:
                owned[name] = await self._request(name, owned.get(name))
            except TransactionError as error:
                await asyncio.sleep(0)
                if error.code is not ErrorCode.CONCURRENT_TRANSACTIONS:
                    owned.pop(name, None)
                continue
            requests += 1
            key = (name, owned[name].id, owned[name].epoch)
            assert self._owners.setdefault(key, number) == number, f"{key} has two owners"

    async def _request(self, name: str, owned: Producer | None) -> Producer:
        asked, transactions = self._rng.random(), self._harness.transactions
        if owned is None or asked < 0.1:
            given = owned if asked < 0.05 else None
            return Producer(*await transactions.init(name, TIMEOUT_MS, given))
        if asked < 0.6:
            refused = await transactions.verify(VerificationQuery(name, owned.id, owned.epoch, [A, B]), add=True)
            assert refused or transactions.covers(VerificationQuery(name, owned.id, owned.epoch, [A, B]))
            return owned
        return Producer(*await transactions.end(name, owned, commit=asked < 0.8, version=TV2))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(20), LAST_CLIENT_DISCONNECTS])
def test_log_and_memory_agree(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    # Without real delays between retries, the seed alone determines the order of events.
    monkeypatch.setattr(coordinator, "_MARKER_BACKOFF", Backoff(initial_ms=0, max_ms=0))

    async def work(harness: CoordinatorHarness) -> None:
        await Simulation(harness, Random(seed)).live()
        await harness.transactions.close()  # waits for the changes of disconnected clients
        listed = await harness.transactions.list_all()
        assert dict(harness.log.records()) == {
            name: dataclasses.replace(value, last_epoch=None) for name, value in listed.items()
        }
        markers = [(tp, *marker[:2]) for tp, written in harness.markers.written.items() for marker in written]
        assert len(markers) > 10
        assert len(markers) == len(set(markers)), "an epoch has both a commit and an abort marker"

    run(work)
