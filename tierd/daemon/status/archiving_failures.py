"""Combines the archiving failures that the broker finds with those of the process that uploads. Event loop only."""

from collections.abc import Iterable
from typing import Any

from tierd.broker.broker import Broker
from tierd.broker.monitoring.problems import Problem, ProblemKind
from tierd.broker.monitoring.unarchived_partitions import unarchived_partitions
from tierd.remote.status.failures import Failure, Operation
from tierd.status.outage import Outage
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient


async def all_failures(broker: Broker, tierer: TiererClient | None) -> tuple[list[Failure], list[Problem]]:
    """Return the archiving failures of the broker and the tierer, and the health problems to report for them.

    The problems cover only the metadata backups and the tierer; the broker reports its unarchived partitions itself.
    """
    if tierer is None:
        return [], []
    remote = [*export_failures(broker), *(await tierer.query(m.GetFailures()) or ())]
    return [*unarchived_partitions(broker.partitions), *remote], _problems(remote)


async def add_outage(tierer: TiererClient | None, document: dict[str, Any], rows: Iterable[Any]) -> dict[str, Any]:
    """Return *document* with the key `outage`, which also replaces the `detail` of those *rows* that it explains."""
    outage: Outage | None = None
    if tierer is not None:
        await tierer.heartbeat.refresh()
        if (outage := tierer.heartbeat.health.outage) is not None:
            outage.replace_details(rows)
    return {**document, "outage": None if outage is None else str(outage)}


def export_failures(broker: Broker) -> list[Failure]:
    """Return the broker's failures to build the backups of consumer group offsets and ACLs.

    Failures to write those backups to the bucket are recorded by the tierer.
    """
    return [export.failure for export in broker.components.exports if export.failure is not None]


def _problems(failures: Iterable[Failure]) -> list[Problem]:
    """Convert failures to problems, except refused deletes, which have their own list in the status document."""
    return [
        Problem(
            ProblemKind.UNARCHIVED if failure.operation is Operation.ARCHIVE else ProblemKind.FAILING,
            failure.where,
            failure.detail,
        )
        for failure in failures
        if failure.operation is not Operation.REFUSED_DELETE
    ]
