"""Finds the unverified ranges among the notices of a bucket. No I/O."""

from collections.abc import Iterable
from dataclasses import replace

from tierd.remote.metadata.notices import Notice
from tierd.remote.status.unverified import UnverifiedRange


def has_expired(item: UnverifiedRange, log_start: int) -> bool:
    """Return whether retention or a deletion has passed *item*. An unknown start ends at *log_start*."""
    return item.stop is not None and item.stop < log_start


def qualify_name(item: UnverifiedRange) -> UnverifiedRange:
    """Add the id to the name of the topic, because another topic may have that name."""
    return replace(item, topic=f"{item.topic}.{item.topic_id}")


def describe_unverified(item: UnverifiedRange) -> str:
    return f"{item.topic}-{item.partition}: {item}"


def find_unverified_ranges(notices: Iterable[Notice]) -> tuple[UnverifiedRange, ...]:
    """Return the unverified ranges, including the acknowledged ones, by partition and offset. No I/O."""
    return tuple(
        UnverifiedRange(
            topic=notice.topic,
            topic_id=str(notice.topic_id),
            partition=notice.partition,
            notice_id=str(notice.notice_id),
            start=notice.start,
            stop=None if notice.unverified.has_unknown_end else notice.stop,
            reason=notice.unverified.reason,
            noticed_ms=notice.noticed_ms,
            acknowledged=notice.acknowledged is not None,
            groups=notice.unverified.groups,
            transactions=notice.unverified.transactions,
        )
        for notice in sorted(notices, key=lambda notice: (notice.topic, notice.partition, notice.start))
        if notice.unverified is not None
    )
