"""What the daemon adds to the tierer's result of `tierd copy --wait`."""

import asyncio
from unittest.mock import AsyncMock, Mock

from tierd.daemon.control import table
from tierd.daemon.tierer.client import WaitAborted
from tierd.remote.format.failures import Failure, Operation
from tierd.tiering.interface.command_results import CommandOutcome, CommandResult

LOST = Failure(operation=Operation.ARCHIVE, error="lost", topic="t", partition=0)
RESOLVED = Failure(operation=Operation.KAFKA_METADATA, error="resolved")


def run_copy(monkeypatch, result, current_failures):
    monkeypatch.setattr(table, "unarchived_partitions", lambda _: ())
    tierer = AsyncMock()
    tierer.heartbeat.unresponsive_reason = tierer.heartbeat.health.outage = None
    tierer.query.return_value = (0, 0)
    tierer.run_command.return_value = result
    tierer.call_while_responsive.side_effect = [current_failures]
    context = Mock(broker=AsyncMock(wal=None), mode=Mock(accepts_writes=False), require_tierer=lambda: tierer)
    context.broker.components.exports = ()
    return asyncio.run(table.CopyHandler(context, None).handle({"wait": True}, print))


def test_failures_that_explain_the_outcome_are_listed_once(monkeypatch):
    for current in ((), (LOST,)):
        response = run_copy(
            monkeypatch, CommandResult(outcome=CommandOutcome.PINNED, failures=(LOST, RESOLVED)), current
        )
        assert [row["topic"] for row in response.result["failures"]] == ["t"]


def test_copy_fails_if_the_tierer_does_not_report_its_failures(monkeypatch):
    response = run_copy(monkeypatch, CommandResult(outcome=CommandOutcome.DONE), WaitAborted("no response"))
    assert response.result["outcome"] == CommandOutcome.UNAVAILABLE
