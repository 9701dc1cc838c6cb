"""Buckets that watch mode refuses to write to."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kit.fakes.memory_store import MemoryStore
from kit.golden import golden
from kit.harnesses.watch_tierer import WatchTiererHarness
from tierd.base.clock import SystemClock
from tierd.base.errors import StartRefused
from tierd.remote.store import ObjectInfo


class Unconditional(MemoryStore):
    def put(self, *args: Any, **kwargs: Any) -> ObjectInfo:
        return super().put(*args, **(kwargs | {"if_match": None}))


def test_bucket_without_conditional_writes_is_refused(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "meta.properties").write_bytes((golden("kafka") / "final" / "meta.properties").read_bytes())

    async def run() -> None:
        instance = WatchTiererHarness(tmp_path, Unconditional(SystemClock()), tmp_path / "data", 1, "127.0.0.1:1", "*")
        instance.tierer.context.bucket = replace(instance.bucket, url="s3://old/")
        with pytest.raises(StartRefused, match="does not support conditional writes"):
            await instance.tierer.join_archive()
        assert not list(instance.store.list(""))
        await instance.close()

    asyncio.run(run())
