"""A watch mode node of release 0.2.0 leads a partition whose displaced records this release has kept."""

import asyncio
import pickle
import subprocess
import sys

import pytest

from compat.installation import check_out
from kit.harnesses.truncation import archive, list_open_notices, read_topics, restart_with_empty_log, values
from kit.harnesses.watch_erasure import erase
from kit.harnesses.watched_replica import WatchedReplica

OLD_NODE = """
import asyncio, pickle, sys, time
from dataclasses import replace
from pathlib import Path

import tierd
from kit.harnesses.watched_replica import WatchedReplica
from tierd.archive.catalog.catalog import Catalog
from tierd.tiering.core.clock_guard import ClockGuard
from tierd.watch.commands.eraser import WatchEraser
from tierd.watch.deletion.deleted_topics import DeletedTopicRetention

assert Path(tierd.__file__).is_relative_to(Path.cwd()), tierd.__file__


async def main(root):
    watched = WatchedReplica(root)
    for key, data, metadata in pickle.loads((root / "objects").read_bytes()):
        watched.store.keep(key, data, metadata)
    watched.replica.elect()
    watched.replica.elect()
    watched.replica.append(6)
    watched.replica.roll()
    watched.report_ends()
    await watched.start()
    tierer, inventory = watched.tierer, watched.harness.inventory
    context = tierer.context
    limits = {"*": {"retention.ms": "1000"}, "orders": {"retention.ms": "-1"}}
    context.options = replace(context.options, topics=replace(context.options.topics, topics=limits))
    context.clock_guard = ClockGuard(watched.clock, 300_000)
    watched.cluster.cluster_id = tierer.pin_manager.log_dirs.cluster_id
    watched.cluster.topic_ids["orders"] = watched.part.topic_id
    catalog, look_up = Catalog.open(root / "deleted.sqlite"), watched.cluster.look_up_topics
    deleted = DeletedTopicRetention(context, catalog, inventory, tierer.pipeline.broker, look_up, lambda: None)
    eraser = WatchEraser(tierer, None)
    for _ in range(5):
        eraser.observe(inventory.erased_heads)
        await eraser.apply_pending()
        await watched.cycle(2 * 86_400_000)
        await tierer.retention.tick()
        await deleted.run_once()
        await tierer.delete_expired()
        assert (await tierer.sweeper.run(dry=False, purge=True)).outcome == "done"
    await watched.stop()
    store = watched.store
    objects = [(info.key, store.get(info.key), store.head(info.key).metadata) for info in store.list("")]
    (root / "objects").write_bytes(pickle.dumps(objects))


asyncio.run(main(Path(sys.argv[1])))
"""
"""Takes the partition over, and runs everything that deletes for ten days. Any other topic has a limit of a second."""


@pytest.mark.slow
@pytest.mark.parametrize("is_erased", [False, True])
def test_release_0_2_0_deletes_nothing_that_is_kept(tmp_path, is_erased):
    environment = check_out("df63c4b3", tmp_path / "release")
    watched, exchanged = WatchedReplica(tmp_path / "new"), tmp_path / "old/objects"
    store = watched.store

    async def displace():
        await watched.start()
        await archive(watched, 2, 2)
        if is_erased:
            await erase(watched)
        await restart_with_empty_log(watched)
        if is_erased:
            await archive(watched, 4)
        await watched.stop()

    asyncio.run(displace())
    before = {info.key for info in store.list("")}
    exchanged.parent.mkdir()
    exchanged.write_bytes(pickle.dumps([(key, store.get(key), store.head(key).metadata) for key in before]))
    environment = {**environment, "PYTHONPATH": f"{tmp_path / 'release'}:{tmp_path / 'release/tests'}"}
    command = [sys.executable, "-c", OLD_NODE, exchanged.parent]
    subprocess.run(command, cwd=tmp_path / "release", env=environment, check=True)
    store.delete(list(before))
    for key, data, metadata in pickle.loads(exchanged.read_bytes()):
        store.keep(key, data, metadata)

    deleted = before - {info.key for info in store.list("")}
    if is_erased:
        assert (deleted, read_topics(watched)) == (set(), (values(4, 6, 2), [values(0, 4, 1)]))
    else:
        assert (len(deleted), {key[:9] for key in deleted}) == (6, {"p/orders-"}), "only the two superseded originals"
        assert read_topics(watched) == (values(0, 6, 2), [values(0, 4)])
    assert [(notice.start, notice.stop) for notice in list_open_notices(watched)] == [(0, 4)]
