"""Checks whether a consistent recovery would give the groups exact offsets."""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import closing

from tierd.base.text import printable
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.doctor.results import Result, not_checked, passed, warned
from tierd.remote.metadata.commit_coverage import INEXACT_OFFSETS
from tierd.remote.metadata.node_reports import NodeReport
from tierd.tiering.commit_history.fetched_source import FetchedOffsetsTopic
from tierd.tiering.commit_history.source import OffsetsTopicDenied


def judge_offsets_topic(operation: str, table: str, *, is_denied: bool, exists: bool, has_groups: bool) -> Result:
    """Judge the access to `__consumer_offsets`. *operation* is the permission that the mode needs on the topic."""
    if is_denied:
        remedy = f"grant {operation} on it to the user in {table}.client"
        return warned(f"{INEXACT_OFFSETS}: {operation} is denied on {OFFSETS_TOPIC}", remedy)
    if exists:
        return passed(f"{operation} is allowed on {OFFSETS_TOPIC}")
    if has_groups:
        remedy = "lower remote.groups.interval.ms, because a recovery then uses the last snapshot"
        return warned(f"{INEXACT_OFFSETS}: the cluster has groups, but does not show {OFFSETS_TOPIC}", remedy)
    return passed(f"the cluster has no {OFFSETS_TOPIC} yet")


def probe_offsets_topic(properties: Mapping[str, str], cluster_id: str | None, *, has_groups: bool) -> Result:
    """Fetch the end of each partition with the mirror's own client. Raises RequestFailed."""

    async def probe() -> tuple[int, int]:
        with closing(FetchedOffsetsTopic(properties, lambda: cluster_id)) as source:
            topic = await source.describe()
            fetched = await source.read({number: end.high_watermark for number, end in topic.ends.items()})
        return topic.partition_count, len(fetched)

    try:
        partitions, readable = asyncio.run(probe())
    except OffsetsTopicDenied:
        return judge_offsets_topic("Read", "mirror", is_denied=True, exists=True, has_groups=has_groups)
    if readable < partitions:
        remedy = f"run again when the cluster is healthy; while this lasts, {INEXACT_OFFSETS}"
        return not_checked(f"only {readable} of the {partitions} partitions of {OFFSETS_TOPIC} can be read", remedy)
    return judge_offsets_topic("Read", "mirror", is_denied=False, exists=partitions > 0, has_groups=has_groups)


def judge_reports(reports: Iterable[NodeReport]) -> Result | None:
    """Return a warning if a node has reported a problem, such as a hanging transaction."""
    for report in reports:
        if report.commit_history is not None and (problem := report.commit_history.problem) is not None:
            remedy = f"remove the cause, and check `tierd status` on node {report.node}"
            return warned(f"{INEXACT_OFFSETS}: {printable(problem)}", remedy)
    return None
