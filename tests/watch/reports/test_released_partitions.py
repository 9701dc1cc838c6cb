"""The status of a partition that another broker has taken over."""

from kit.harnesses.truncation import archive
from kit.harnesses.watched_replica import with_watched_replica


@with_watched_replica()
async def test_late_upload_of_a_former_leader_does_not_freeze_its_status(watched):
    """Without a row from the tierer, the status follows the bucket scan."""
    await archive(watched, 2)
    assert len(await watched.tierer.status()) == 1
    watched.cluster.leaders[watched.replica.name] = watched.node + 1
    await watched.cycle()
    watched.tierer.context.catalog.ensure_partition(watched.part, "orders")  # as the commit of an upload does
    assert await watched.tierer.status() == []
