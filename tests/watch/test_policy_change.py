"""A topic that watch mode skips as compacted is archived once its cleanup policy changes."""

from kit.harnesses.watched_replica import with_watched_replica


@with_watched_replica()
async def test_copy_does_not_rely_on_a_cached_cleanup_policy(watched):
    cluster, read_topics = watched.cluster, watched.cluster.topics
    cluster.settings = {"compacted": True}
    await watched.cycle(1000)
    watched.replica.append(5)
    await watched.commit(1000)

    def read_cached_topics(on_disk, stale=()):
        if "orders" in stale:
            cluster.settings = {"compacted": False}
        return read_topics(on_disk, stale)

    cluster.topics = read_cached_topics
    await watched.copy(roll=True)
    assert watched.spans == [(0, 5)]
