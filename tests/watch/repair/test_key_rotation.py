"""Key rotation in watch mode covers displaced topics."""

from functools import cache

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from kit.harnesses.truncation import archive, read_topics, restart_with_empty_log, values, verify_deep
from kit.harnesses.watched_replica import with_watched_replica
from tierd.base.errors import RemoteUnavailable
from tierd.remote.format.segment.keyring import KeyRing
from tierd.tiering.interface.command_results import CommandOutcome


@cache
def generate_key(key_id):
    return rsa.generate_private_key(public_exponent=65537, key_size=2048)


async def use_keys(watched, *key_ids):
    """Restart with these keys, of which the last is active."""
    watched.ring = KeyRing({key_id: generate_key(key_id) for key_id in key_ids}, key_ids[-1])
    await watched.restart()


async def displace(watched):
    await use_keys(watched, "old")
    await archive(watched, 2, 2)
    await restart_with_empty_log(watched)
    await archive(watched, 3)
    await use_keys(watched, "old", "new")


def count_uses(watched):
    return {usage.key_id: usage.segments for usage in watched.tierer.rotation.list_keys()}


async def rotate(watched):
    return await watched.tierer.rotation.rotate(lambda _: None)


@pytest.mark.slow
@pytest.mark.parametrize("failing_key", [None, ".rsm-manifest", "/0.json"])
@with_watched_replica()
async def test_displaced_records_are_readable_without_the_old_key(watched, failing_key):
    def fail(operation, key):
        if operation == "put" and ".displaced-" in key and key.endswith(failing_key):
            raise RemoteUnavailable("the bucket is down")

    await displace(watched)
    assert ((await watched.tierer.rotation.plan()).segments, count_uses(watched)) == (3, {"new": 0, "old": 3})
    if failing_key is not None:
        working, watched.store.before = watched.store.before, fail
        assert (await rotate(watched)).outcome is CommandOutcome.UNAVAILABLE
        watched.store.before = working
    assert (await rotate(watched)).outcome is CommandOutcome.DONE
    await watched.cycle()
    assert ((await watched.tierer.rotation.plan()).segments, count_uses(watched)) == (0, {"new": 3, "old": 0})
    await use_keys(watched, "new")
    assert (read_topics(watched), await verify_deep(watched)) == ((values(0, 3, 1), [values(0, 4)]), ("OK", []))


@with_watched_replica()
async def test_missing_manifest_of_a_displaced_segment_fails_the_rotation(watched):
    await displace(watched)
    watched.store.delete([next(i.key for i in watched.store.list("p/orders.disp") if i.key.endswith(".rsm-manifest"))])
    result = await rotate(watched)
    assert (result.outcome, result.segments) == (CommandOutcome.FAILED, 2)
    assert "the old key remains on 1 segment" in result.detail


@with_watched_replica()
async def test_rotation_names_the_partitions_that_this_node_does_not_lead(watched):
    await use_keys(watched, "old")
    await archive(watched, 2, 2)
    await use_keys(watched, "old", "new")
    watched.report_ends(leader=2)
    await watched.cycle(60_000)
    for result in (await watched.tierer.rotation.plan(), await rotate(watched)):
        assert (result.outcome, result.segments) == (CommandOutcome.DONE, 0)
        assert "2 segments of orders-0, which this node does not lead" in result.detail
    watched.report_ends()
    await watched.cycle(60_000)
    result = await rotate(watched)
    assert (result.outcome, result.segments, result.detail) == (CommandOutcome.DONE, 2, "")
