"""Lists the problems that a bucket records, for `tierd status --remote`. Blocking."""

from collections.abc import Iterator
from dataclasses import replace

from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.inventory.open_notices import read_open_notices
from tierd.archive.inventory.scan_depth import FOR_LISTING
from tierd.archive.inventory.scan_options import FOR_STATUS
from tierd.archive.listing.unverified_ranges import qualify_name
from tierd.base.ids import TopicPartition
from tierd.base.offset_ranges import subtract
from tierd.config.model import RemoteSettings
from tierd.remote.metadata.loss_map import LossMap
from tierd.remote.object_keys import HeadKey, TopicFileKey
from tierd.remote.status.unverified import UnverifiedRange
from tierd.remote.status.views import ArchivedPartition
from tierd.status.problems import Problem, ProblemKind
from tierd.status.stored_problems import StoredOffsets, find_stored_problems


def scan_recorded_problems(
    inventory: BucketInventory, remote: RemoteSettings
) -> tuple[list[Problem], tuple[UnverifiedRange, ...]]:
    """Return the problems, and the unverified ranges that are not acknowledged. Raises RemoteUnavailable.

    The problems are the losses that are not accepted, displaced records and corrupt metadata objects. Like `tierd ls`,
    it lists only the newest objects of a long partition.
    """
    problems: list[Problem] = []
    topics = sorted(inventory.scan(FOR_STATUS, depth=FOR_LISTING).values(), key=lambda topic: topic.name)
    for topic in topics:
        for number, partition in enumerate(topic.partitions):
            problems += find_stored_problems(_collect_offsets(inventory, TopicPartition(topic.name, number), partition))
    notices = read_open_notices(inventory)
    problems += (Problem.of_notice(notice, remote) for notice in notices.notices)
    problems += _list_corrupt_objects(inventory)
    names = {topic.topic_id: topic.name for topic in topics}
    named = (item if names.get(item.part.topic_id) == item.topic else qualify_name(item) for item in notices.unverified)
    return problems, tuple(named)


def _list_corrupt_objects(inventory: BucketInventory) -> Iterator[Problem]:
    for key in inventory.unreadable:
        parsed = inventory.bucket.keys.parse(key)
        yield Problem(
            ProblemKind.ROTTEN_HEAD,
            "cannot parse this metadata object; run `tierd verify`",
            topic=parsed.topic if isinstance(parsed, HeadKey | TopicFileKey) else None,
            partition=parsed.partition if isinstance(parsed, HeadKey) else None,
            path=key,
        )


def _collect_offsets(inventory: BucketInventory, name: TopicPartition, partition: ArchivedPartition) -> StoredOffsets:
    losses = LossMap.of(inventory.heads.get(partition.remote.id))
    never_uploaded = tuple(span for span in losses.never_uploaded if span[1] > partition.log_start)
    lost = tuple(subtract(partition.remote.lost, losses.recorded))
    return StoredOffsets(
        name=name,
        remote=replace(partition.remote, lost=lost, accepted=losses.gap_spans, never_uploaded=never_uploaded),
        local_start=partition.log_end,
        is_bucket_only=True,
        awaited_starts=[gap.start for gap in partition.awaited],
    )
