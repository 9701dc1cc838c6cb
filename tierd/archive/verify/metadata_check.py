"""Checks that the metadata objects which verification does not otherwise need can be parsed. Blocking."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from tierd.archive.listing.commit_history import StoredHistory
from tierd.remote.errors import AccessRefused, NotFound, ObjectArchived
from tierd.remote.metadata.acl_quota_files import parse_access
from tierd.remote.metadata.commit_coverage import INEXACT_OFFSETS, find_latest_points
from tierd.remote.metadata.corrupt_read_retry import retry_if_corrupt
from tierd.remote.metadata.group_offset_files import parse_groups
from tierd.remote.metadata.kafka_access import parse_kafka_access
from tierd.remote.metadata.kafka_group_offsets import parse_kafka_groups
from tierd.remote.metadata.kafka_topic_settings import parse_kafka_topics
from tierd.remote.metadata.node_reports import NODE, NodeReport
from tierd.remote.metadata.notices import NOTICE
from tierd.remote.metadata.stored_time import read_stored_document
from tierd.remote.metadata.topic_ids import TOPIC_IDS
from tierd.remote.object_keys import KafkaSeries, Keys, Series
from tierd.remote.store_factory import Bucket


class MetadataFolder(NamedTuple):
    prefix: str
    parse: Callable[[bytes, str], object]
    is_series: bool
    """Whether only the newest object is current. If that is unreadable, a recovery fails or uses an older one."""
    tolerated: tuple[type[Exception], ...] = (AccessRefused, ObjectArchived)
    """The errors that leave the folder unchecked, instead of ending the verification."""


@dataclass(frozen=True, slots=True)
class Unchecked:
    """A folder that a policy denies or that is in Glacier. That shows no damage, so verification continues."""

    prefix: str
    reason: str


def metadata_folders(keys: Keys) -> tuple[MetadataFolder, ...]:
    return (
        MetadataFolder(keys.kafka_folder(KafkaSeries.GROUPS), parse_kafka_groups, is_series=True, tolerated=()),
        MetadataFolder(keys.kafka_folder(KafkaSeries.TOPICS), parse_kafka_topics, is_series=True, tolerated=()),
        MetadataFolder(keys.kafka_folder(KafkaSeries.ACCESS), parse_kafka_access, is_series=True),
        MetadataFolder(keys.numbered_folder(Series.GROUPS), parse_groups, is_series=True),
        MetadataFolder(keys.numbered_folder(Series.ACCESS), parse_access, is_series=True),
        MetadataFolder(keys.topic_ids_folder, TOPIC_IDS.parse, is_series=False),
        MetadataFolder(keys.nodes_folder, NODE.parse, is_series=False),
        MetadataFolder(keys.notices_folder, NOTICE.parse, is_series=False),
    )


def _unchecked(folder: MetadataFolder, error: Exception) -> Unchecked:
    if isinstance(error, AccessRefused) and not error.denied:
        raise error  # missing or expired credentials are an outage
    return Unchecked(folder.prefix, str(error))


def list_checks(bucket: Bucket, folder: MetadataFolder) -> list[Callable[[], object]]:
    """Return a function for each current object of *folder*, which returns a `StoredDocument`.

    It returns `Unchecked` or None if the object cannot be read, and raises CorruptFile if it is invalid.
    """

    def check(key: str) -> object:
        try:
            with suppress(NotFound):  # deleted since the listing
                return retry_if_corrupt(lambda: read_stored_document(bucket.store, key, folder.parse))
        except folder.tolerated as error:
            return _unchecked(folder, error)
        return None

    try:
        keys = sorted(info.key for info in bucket.store.list(folder.prefix) if bucket.keys.parse(info.key) is not None)
    except folder.tolerated as error:
        return [partial(_unchecked, folder, error)]
    return [partial(check, key) for key in (keys[-1:] if folder.is_series else keys)]


def check_commit_history(bucket: Bucket, reports: Iterable[NodeReport]) -> str | None:
    """Return a warning if the files of the commit history do not reach the points in the node *reports*."""
    latest = find_latest_points(report.commit_history for report in reports if report.commit_history is not None)
    if not latest:
        return None
    folder, times_ms = bucket.keys.commits_folder(), [point.time_ms for point in latest]
    try:
        stored = StoredHistory(bucket, latest)
        stored.load(min(times_ms), max(times_ms), later_files=1)
    except (AccessRefused, ObjectArchived) as error:
        return f"{folder} was not checked: {error}"
    if all(point in stored.list_points(point.partition) for point in latest):
        return None
    return f"{folder}: a file is missing or corrupt, so {INEXACT_OFFSETS}; `tierd copy --wait` writes a new checkpoint"
