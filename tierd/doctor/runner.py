"""Runs checks one at a time, each within a deadline, and reports their results as they become known."""

from collections.abc import Callable, Collection, Mapping
from concurrent.futures import wait

from tierd.base.errors import TierdError
from tierd.doctor.results import Result, Status, blocked_by, failed
from tierd.remote.transfer.scheduler import TransferScheduler

REQUEST_TIMEOUT_S = 5
CHECK_TIMEOUT_S = 30
_CLEANUP_S = 3
"""After an interrupt, the running check has this long to remove its probes."""


class Runner:
    """A check that misses its deadline is abandoned in its thread, which does not keep the process alive."""

    def __init__(self, on_result: Callable[[str, Result], None], timeout_s: float = CHECK_TIMEOUT_S) -> None:
        self.secrets: Collection[str] = ()
        self._threads = TransferScheduler().group()
        self._on_result = on_result
        self._timeout_s = timeout_s

    def report(self, check: str, result: Result) -> bool:
        """Report a result, and return whether other checks can rely on it: the check ran and did not fail."""
        self._on_result(check, result.sanitized(self.secrets))
        return result.checked and result.status is not Status.FAIL

    def run(self, check: str, probe: Callable[[], Result], remedy: str) -> bool:
        """Run *probe* and `report` its result. An expected error or a timeout is a failure with *remedy*."""
        outcome = self.attempt(probe)
        return self.report(check, failed(outcome, remedy) if isinstance(outcome, str) else outcome)

    def run_in_turn(self, probes: Mapping[str, Callable[[], Result]], remedy: str, blocker: str | None) -> None:
        """Run the checks of one server, unless *blocker* names a failed check that they depend on.

        An error or a timeout blocks the remaining checks, so that an outage costs only one deadline.
        """
        for check, probe in probes.items():
            outcome = self.attempt(probe) if blocker is None else blocked_by(blocker)
            if isinstance(outcome, str):
                outcome, blocker = failed(outcome, remedy), check
            self.report(check, outcome)

    def attempt[T](self, probe: Callable[[], T]) -> T | str:
        """Return the result of *probe*, or the text of its error or timeout."""
        future = self._threads.submit(probe)
        try:
            is_done = bool(wait([future], self._timeout_s).done)
        except KeyboardInterrupt:
            wait([future], _CLEANUP_S)
            raise
        try:
            return future.result() if is_done else f"no response within {self._timeout_s:g} s"
        except (TierdError, OSError) as error:
            return str(error)
