"""Model-based tests: a log and a plain list get the same operations, with power cuts, and must agree."""

import pytest

from kit.checkers.log_state_machine import BOUNDED, EXPLORING, CompactedLogStateMachine, LogStateMachine

TestLog, TestCompactedLog = LogStateMachine.TestCase, CompactedLogStateMachine.TestCase
TestLog.settings = TestCompactedLog.settings = BOUNDED


@pytest.mark.full
@pytest.mark.timeout(3600)
class TestLogForLong(LogStateMachine.TestCase):  # type: ignore[misc, valid-type]
    settings = EXPLORING


@pytest.mark.full
@pytest.mark.timeout(3600)
class TestCompactedLogForLong(CompactedLogStateMachine.TestCase):  # type: ignore[misc, valid-type]
    settings = EXPLORING
