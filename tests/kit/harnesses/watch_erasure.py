"""Erases records on a `WatchedReplica`, and searches for what remains."""

import asyncio

from kit.checkers.marker_search import MARKER, search_files
from tierd.remote.format.heads import read_head
from tierd.tiering.erase.plan import EraseTarget, Erasure
from tierd.watch.commands.eraser import WatchEraser


def create_eraser(watched):
    watched.cluster.cluster_id = watched.tierer.pin_manager.log_dirs.cluster_id
    watched.cluster.topic_ids["orders"] = watched.part.topic_id
    return WatchEraser(watched.tierer, lambda: asyncio.to_thread(watched.harness.inventory.scan, incremental=True))


async def record(watched, before_ms=None, target=EraseTarget("orders")):  # noqa: B008 - immutable
    eraser = create_eraser(watched)
    plan = await eraser.plan(target, before_ms)
    erasure = Erasure(topic=target.topic, before_ms=before_ms, requested_ms=0, partitions=plan.partitions)
    await eraser.record(erasure)
    return erasure, plan


async def erase(watched, before_ms=None, target=EraseTarget("orders")):  # noqa: B008 - immutable
    """Return the kind of each remainder, and whether it is a failure."""
    erasure, plan = await record(watched, before_ms, target)
    result = await create_eraser(watched).erase(erasure, lambda _: None)
    found = {(str(remainder.kind), remainder.failed) for remainder in (*plan.remainders, *result.remainders)}
    return found.union(*[await erase(watched, before_ms, displaced) for displaced in plan.displaced])


async def apply_observed(watched):
    """Do what a node does when its bucket scan finds an erasure."""
    eraser = create_eraser(watched)
    await eraser.rescan()
    eraser.observe(watched.harness.inventory.erased_heads)
    await eraser.apply_pending()


def search(watched):
    objects = [info.key for info in watched.store.list("") if MARKER in watched.store.get(info.key)]
    return objects + search_files(watched.root / f"pins-{watched.node}", watched.root / f"state-{watched.node}")


def get_head(watched):
    return read_head(watched.store, watched.harness.bucket.keys, "orders", watched.part.topic_id, 0).head
