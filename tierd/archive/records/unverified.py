"""The one account of the unverified ranges that a selection crosses, for every reader and for `tierd restore`.

They are notes. Their records are read like any others, and they change no exit code.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from tierd.archive.inventory.archive_contents import ArchiveContents
from tierd.archive.inventory.archive_end import find_end_ms
from tierd.archive.listing.unverified_ranges import describe_unverified, has_expired, qualify_name
from tierd.archive.records.plan import latest_possible_ms, latest_record_ms
from tierd.archive.records.selection import Selection
from tierd.base.text import counted
from tierd.remote.status.unverified import UnverifiedRange
from tierd.remote.status.views import ArchivedTopic

_MAX_LISTED = 10


def select_unverified(contents: ArchiveContents, topic: ArchivedTopic, selection: Selection) -> list[UnverifiedRange]:
    """Return the ranges that may concern selected records, under the topic's current name. Raises RemoteUnavailable."""
    numbers = set(selection.select_partitions(len(topic.partitions)))
    selected = []
    for item in contents.read_unverified(topic):
        if item.part.topic_id == topic.topic_id:
            is_crossed = item.partition in numbers and item.overlaps(selection.from_offset or 0, selection.to_offset)
            if is_crossed and _may_be_selected(contents, topic, item, selection):
                selected.append(replace(item, topic=topic.name))
        elif _stands_in_for(contents, topic, item) and (selection.since_ms or 0) <= item.noticed_ms:
            selected.append(qualify_name(item))
    return selected


def summarize_unverified(ranges: Sequence[UnverifiedRange]) -> Iterator[str]:
    """Yield a bounded number of lines for *ranges*."""
    yield from map(describe_unverified, ranges[:_MAX_LISTED])
    if more := len(ranges[_MAX_LISTED:]):
        yield f"{counted(more, 'more range is', 'more ranges are')} unverified; `tierd verify` lists all"


def _stands_in_for(contents: ArchiveContents, topic: ArchivedTopic, item: UnverifiedRange) -> bool:
    """Return whether *topic* has the name of the topic of *item*, which cannot be read because nothing was archived."""
    return topic.name == item.topic and not contents.has_topic(item.part.topic_id)


def _may_be_selected(
    contents: ArchiveContents, topic: ArchivedTopic, item: UnverifiedRange, selection: Selection
) -> bool:
    view = topic.partitions[item.partition]
    if contents.include_deleted:
        view = contents.partition(topic, item.partition).view
    if has_expired(item, view.log_start):
        return False
    if item.start >= view.log_end:
        return selection.until_ms is None or selection.until_ms > find_end_ms(contents.inventory, topic, item.partition)
    if selection.since_ms is None or item.stop is None:
        return True
    # As for a gap, the segment after the range bounds the timestamps of the records that the archive may lack.
    segments = contents.segment_list(topic, item.partition)
    following = next(iter(segments.rows(item.stop, item.stop + 1)), None)
    if following is None or latest_possible_ms(following.remote) >= selection.since_ms:
        return True
    return any(latest_record_ms(bounds) >= selection.since_ms for bounds in segments.time_bounds(item.start, item.stop))
