"""Producer state is restored from the bucket even if the last segment's snapshot is lost."""

import logging
from collections.abc import Callable
from pathlib import Path

import pytest

from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import TiererHarness, run_identity, run_with_tierer
from tierd.remote.crc import crc32c
from tierd.storage.format.metadata_files import parse_epochs
from tierd.storage.format.snapshot_file import parse_snapshot


def _delete(store: MemoryStore, key: str) -> None:
    store.delete([key])


def _rewrite(change: Callable[[bytes], bytes]) -> Callable[[MemoryStore, str], None]:
    def work(store: MemoryStore, key: str) -> None:
        raw = change(store.get(key))
        store.delete([key])
        store.put(key, raw, crc32c=crc32c(raw))

    return work


@pytest.mark.parametrize(
    "corrupt",
    [
        pytest.param(_delete, id="deleted"),
        pytest.param(_rewrite(lambda raw: raw[:1]), id="cut off"),
        pytest.param(_rewrite(lambda raw: raw[:-1]), id="a byte short"),
        pytest.param(_rewrite(lambda raw: bytes(len(raw))), id="zeros"),
    ],
)
def test_producer_state_is_replayed_if_the_last_indexes_are_lost(
    tmp_path: Path, corrupt: Callable[[MemoryStore, str], None], caplog: pytest.LogCaptureFixture
) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("idempotent-0")
        await harness.open(run_identity())
        await harness.copy()
        intact = await harness.tierer.seed(view.id)
        assert parse_snapshot(intact.snapshot)
        corrupt(harness.store, harness.catalog.segments(view.id)[-1].remote.indexes_key)
        seed = await harness.tierer.seed(view.id)
        assert parse_snapshot(seed.snapshot) == parse_snapshot(intact.snapshot)
        assert parse_epochs(seed.leader_epochs) == parse_epochs(intact.leader_epochs)
        assert "cannot restore producer state" in caplog.text

    with caplog.at_level(logging.ERROR):
        run_with_tierer(tmp_path, work)
