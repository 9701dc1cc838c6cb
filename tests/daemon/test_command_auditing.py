"""Control socket commands that change something are audit events."""

import asyncio
import json
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest

from kit.fakes.clock import FakeClock
from tierd.base.errors import UsageError
from tierd.broker.common.audit_log import Auditor
from tierd.daemon.control.table import create_handlers, with_auditing
from tierd.daemon.control_socket import Response


def run_audited(name, result, **request):
    sink = Mock()
    handler = with_auditing({name: AsyncMock(side_effect=[result])}, Auditor([sink], FakeClock()))[name]
    with suppress(UsageError, asyncio.CancelledError):
        asyncio.run(handler(request, Mock()))
    return [json.loads(call.args[0]) for call in sink.write.call_args_list]


@pytest.mark.parametrize(
    ("result", "outcome"),
    [
        (Response(None), "OK"),
        (Response(None, 5), "BUCKET_SILENT"),
        (UsageError("no bucket"), "USAGE"),
        (asyncio.CancelledError, "INTERRUPTED"),
    ],
)
def test_pause_is_recorded_with_its_reason_and_outcome(result, outcome):
    (event,) = run_audited("pause", result, why="line\nwork")
    assert (event["event"], event["why"], event["outcome"]) == ("pause", "line\nwork", outcome)
    assert run_audited("pause", result, dry_run=True) == []


def test_every_command_is_audited_unless_it_only_reads_or_audits_itself():
    names = {*create_handlers(Mock(settings=Mock(mode="own")), None, Mock(), Mock()), "reload"}
    unaudited = {name for name in names if not run_audited(name, Response(None)) and "topic" not in name}
    assert unaudited == {
        "status",
        "why",
        "cost",
        "retention",
        "keys",
        "gaps",
        "users",
        "change users",
        "erase",
        "erase-keys",
    }
