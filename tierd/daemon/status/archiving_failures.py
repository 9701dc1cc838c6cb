"""Combines the archiving failures that the broker finds with those of the process that uploads. Event loop only."""

from collections.abc import Iterable

from tierd.broker.broker import Broker
from tierd.broker.monitoring.unarchived_partitions import unarchived_partitions
from tierd.remote.status.failures import Failure, Operation
from tierd.status.outage import Outage
from tierd.status.problems import Problem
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


async def query_outage(tierer: TiererClient | None) -> Outage | None:
    if tierer is None:
        return None
    await tierer.heartbeat.refresh()
    return tierer.heartbeat.health.outage


def list_archive_problems(broker: Broker, tierer: TiererClient | None) -> list[Problem]:
    """Return the problems of the settings, the Kafka login and, as of the last heartbeat, of the recovery point and
    open notices."""
    refused = list(map(Problem.of_refusal, broker.list_refusals()))
    if tierer is None:
        return refused
    login = None if broker.kafka_login is None else broker.kafka_login.problem
    health = tierer.heartbeat.health
    recovery = None if health.outage is not None else health.recovery_problem  # an outage is reported in its place
    notices = [Problem.of_notice(notice, tierer.options.remote) for notice in health.notices]
    return [*refused, *filter(None, [login, recovery]), *notices]


def export_failures(broker: Broker) -> list[Failure]:
    """Return the broker's failures to build the backups of consumer group offsets and ACLs.

    Failures to write those backups to the bucket are recorded by the tierer.
    """
    return [export.failure for export in broker.components.exports if export.failure is not None]


def _problems(failures: Iterable[Failure]) -> list[Problem]:
    """Convert failures to problems, except refused deletes, which have their own list in the status document."""
    return [Problem.of_failure(failure) for failure in failures if failure.operation is not Operation.REFUSED_DELETE]
