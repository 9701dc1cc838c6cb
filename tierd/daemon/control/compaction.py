"""The control socket handler of `tierd compact`."""

from dataclasses import asdict
from typing import Any

from tierd.daemon.control.context import EXIT_CODES, CommandContext, report_progress
from tierd.daemon.control_socket import Progress, Request, Response
from tierd.daemon.tierer import messages as m
from tierd.daemon.topics.description import UnknownTopic
from tierd.tiering.interface.command_results import CommandOutcome
from tierd.tiering.rewrite.rewriter import RewriteResult
from tierd.tiering.why import next_step


async def compact(context: CommandContext, request: Request, progress: Progress) -> Response:
    """Compact the local logs, and then compact and merge in the bucket. The request is {topic, dry_run}."""
    topic, dry_run, broker = request.get("topic"), bool(request.get("dry_run")), context.broker
    tierer = context.require_tierer()
    if topic is not None and broker.partitions.topic(topic) is None:
        raise UnknownTopic(topic)
    local_errors: list[str] = []
    if not dry_run and (cleaner := broker.components.log_cleaner) is not None:
        selected = [partition for partition in broker.partitions if topic in (None, partition.name.topic)]
        local_errors = await cleaner.clean_now(selected)
        await broker.housekeeping.catch_up()
    result = await tierer.run_while_responsive(m.compact(topic, dry=dry_run), report_progress(progress))
    outcome, detail = result.outcome, result.detail
    if local_errors and not detail:
        outcome, detail = CommandOutcome.FAILED, local_errors[0]
    unknown = dict.fromkeys(("segments_after", "bytes_after", "removed_records") if dry_run else ())
    rows = [
        {"topic": row.name.topic, "partition": row.name.partition, **asdict(row.totals), **unknown}
        | describe_unrewritten(row)
        for row in result.partitions
    ]
    return Response(
        {"outcome": str(outcome), "detail": detail, "dry_run": dry_run, "partitions": rows}, EXIT_CODES[outcome]
    )


def describe_unrewritten(result: RewriteResult | None) -> dict[str, Any]:
    """Return the fields that `tierd compact` and `tierd why` share."""
    skipped = [
        {"start": item.start, "stop": item.stop, "bytes": item.size_bytes, "reason": str(item.obstacle)}
        | {"detail": item.detail, "next": next_step(item.obstacle)}
        for item in (() if result is None else result.skipped)
    ]
    return {"not_rewritten": skipped, "rewrite_waits": None if result is None else result.waiting}
