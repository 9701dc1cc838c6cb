"""The result of `tierd replay` as text and as JSON, for one topic and for several. No I/O."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import Any

from tierd.base.errors import RemoteUnavailable
from tierd.base.exit_codes import Exit
from tierd.base.text import counted
from tierd.cli.common.output import plain_table, size
from tierd.remote.status.failures import printable
from tierd.tools.replay.group_offsets import GroupOutcome
from tierd.tools.replay.record_checker import ALTERATIONS
from tierd.tools.replay.request import ReplayRequest, ReplayResult

_MAX_ROWS = 30
_GROUP_OUTCOMES = {
    GroupOutcome.SET: "set",
    GroupOutcome.UNCHANGED: "already set",
    GroupOutcome.KEPT: "kept, because a consumer or another tool has set them; --overwrite-offsets replaces them",
    GroupOutcome.ACTIVE: "not set, because the group has members; stop them and repeat the command",
    GroupOutcome.INCOMPLETE: "not set, because the replay stopped at missing records before them",
    GroupOutcome.FAILED: "not set",
}


def describe_problems(request: ReplayRequest, results: Sequence[ReplayResult]) -> Iterator[str]:
    yield from (f"{result.topic}: {result.error}" for result in results if result.error)
    missing = [str(item) for result in results for item in result.missing]
    yield from missing
    if missing and not request.skip_missing:
        yield "the replay is incomplete; a partition ends at its first missing record unless --skip-missing is given"
    for kind, description in ALTERATIONS.items():
        if count := sum(result.altered[kind] for result in results):
            yield f"{counted(count, 'record has', 'records have')} {description}"
    for result in results:
        for item in result.groups:
            if item.source.lowered is not None:
                yield str(item.source.lowered)
            if item.translation is not None and not item.translation.is_exact:
                yield (
                    f"group {item.source.group} may read records of {result.target}-{item.source.partition} again: "
                    "another producer wrote between the replayed records, or the archive has changed since"
                )


def exit_code(results: Sequence[ReplayResult]) -> Exit:
    if any(isinstance(result.error, RemoteUnavailable) for result in results):
        return Exit.BUCKET_SILENT
    return Exit.DONE if all(result.is_complete for result in results) else Exit.FAILED


def summarize(request: ReplayRequest, results: Sequence[ReplayResult], *, is_single: bool) -> Iterator[str]:
    return _summarize_topic(request, results[0]) if is_single else _summarize_topics(request, results)


def _summarize_topic(request: ReplayRequest, result: ReplayResult) -> Iterator[str]:
    if result.created is not None:
        partitions = counted(result.created.partitions, "partition")
        yield f"{'would create' if request.dry_run else 'created'} topic {result.target} with {partitions}"
    yield _describe_total(request, [result], result.target)


def _summarize_topics(request: ReplayRequest, results: Sequence[ReplayResult]) -> Iterator[str]:
    """A long table has only the topics that need attention, and then the largest."""
    shown = sorted(results, key=lambda item: (item.is_complete, -item.size_bytes))[:_MAX_ROWS]
    rows = [
        (item.topic, item.target, str(item.records), size(item.size_bytes), _describe_state(item))
        for item in (shown if len(shown) < len(results) else results)
    ]
    yield from plain_table(("topic", "target", "records", "size", "result"), rows, (2, 3))
    if more := len(results) - len(rows):
        yield f"and {counted(more, 'more topic')} (--json lists all)"
    if created := sum(item.created is not None for item in results):
        yield f"{'would create' if request.dry_run else 'created'} {counted(created, 'topic')}"
    yield _describe_total(request, results, counted(len(results), "topic"))
    if incomplete := sum(not item.is_complete for item in results):
        yield f"{counted(incomplete, 'topic is', 'topics are')} NOT COMPLETE; correct the cause and repeat the command"


def _describe_state(result: ReplayResult) -> str:
    if result.is_complete:
        return "complete"
    return "failed" if result.error else "records missing" if result.missing else "offsets not set"


def _describe_total(request: ReplayRequest, results: Sequence[ReplayResult], target: str) -> str:
    totals = _totals(results)
    records = f"{counted(totals['records'], 'record')} ({size(totals['bytes'])})"
    earlier = f", after {totals['earlier_records']} in earlier runs" if totals["earlier_records"] else ""
    return f"{'would replay' if request.dry_run else 'replayed'} {records} into {target}{earlier}"


def summarize_groups(request: ReplayRequest, results: Sequence[ReplayResult]) -> Iterator[str]:
    counts = Counter((item.source.group, item.outcome, item.error or "") for topic in results for item in topic.groups)
    for (group, outcome, error), count in sorted(counts.items()):
        text = "would be set" if request.dry_run and outcome is GroupOutcome.SET else _GROUP_OUTCOMES[outcome]
        yield f"group {printable(group)}: {counted(count, 'offset')} {text}" + (error and f": {error}")


def _totals(results: Sequence[ReplayResult]) -> dict[str, int]:
    return {
        "records": sum(item.records for item in results),
        "bytes": sum(item.size_bytes for item in results),
        "earlier_records": sum(item.earlier_records for item in results),
    }


def build_document(request: ReplayRequest, results: Sequence[ReplayResult], *, is_single: bool) -> dict[str, Any]:
    if is_single:
        return _topic_document(request, results[0])
    return {
        "dry_run": request.dry_run,
        "complete": all(item.is_complete for item in results),
        **_totals(results),
        "topics": [_topic_document(request, item) | {"error": item.error and str(item.error)} for item in results],
    }


def _topic_document(request: ReplayRequest, result: ReplayResult) -> dict[str, Any]:
    return {
        "topic": result.topic,
        "target": result.target,
        "dry_run": request.dry_run,
        "complete": result.is_complete,
        "created": result.created is not None,
        "restarted": result.is_restarted,
        "not_applied": list(map(asdict, result.not_applied)),
        "transactional_id": None if request.at_least_once else result.transactional_id,
        "since_ms": request.selection.since_ms,
        "until_ms": request.selection.until_ms,
        **_totals([result]),
        "altered": {kind.value: result.altered[kind] for kind in ALTERATIONS},
        "missing": [asdict(missing) for missing in result.missing],
        "not_covered": list(map(asdict, result.not_covered)),
        "groups": [
            {
                "group": item.source.group,
                "partition": item.source.partition,
                "source_offset": (item.source.lowered.committed if item.source.lowered else item.source.offset),
                "lowered": item.source.lowered and asdict(item.source.lowered),
                "target_offset": item.translation and item.translation.offset,
                "exact": item.translation and item.translation.is_exact and not item.source.lowered,
                "existing_offset": item.existing,
                "outcome": item.outcome,
                "error": item.error,
            }
            for item in result.groups
        ],
    }
