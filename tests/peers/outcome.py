"""Parses the results of a suite's tests and formats them as tables."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final
from xml.etree import ElementTree

PASSED: Final = "passed"
FAILED: Final = "failed"
SKIPPED: Final = "skipped"
_GO: Final = {"PASS": PASSED, "FAIL": FAILED, "SKIP": SKIPPED}
_LONGEST_WHY: Final = 160

Reasons = Mapping[str, str]
"""The known reason for each regular expression that matches tests which cannot pass against tierd."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one test, and *why* it did not pass."""

    test: str
    result: str
    why: str = ""
    known: bool = False
    """Whether *why* is one of the known reasons."""


@dataclass(frozen=True, slots=True)
class Report:
    """One suite's run."""

    suite: str
    version: str
    outcomes: Sequence[Outcome]
    took_s: float

    def count(self, result: str) -> int:
        return Counter(outcome.result for outcome in self.outcomes)[result]

    @property
    def unexplained(self) -> list[Outcome]:
        return [outcome for outcome in self.outcomes if outcome.result == FAILED and not outcome.known]


def parse_go_test(output: str) -> list[Outcome]:
    """Parse the output of `go test -v`. Subtests and fuzz seeds count as part of their top-level test."""
    found = re.findall(r"^--- (PASS|FAIL|SKIP): (\S+) ", output, re.MULTILINE)
    if not found:
        raise RuntimeError(f"no test ran: {output[-2000:]}")
    return [Outcome(test, _GO[result]) for result, test in found]


def parse_junit(text: str) -> list[Outcome]:
    """Parse pytest's `--junitxml` report."""
    return [_of_case(case) for case in ElementTree.fromstring(text).iter("testcase")]  # pytest's own file


def _of_case(case: ElementTree.Element) -> Outcome:
    test = f"{case.get('classname', '').rpartition('.')[2]}.{case.get('name')}"
    bad = [part for part in case if part.tag in ("failure", "error")]
    if bad:
        return Outcome(test, FAILED, _first_line(bad[0].get("message") or ""))
    skips = [part.get("message") or "" for part in case if part.tag == "skipped"]
    return Outcome(test, SKIPPED, _first_line(skips[0])) if skips else Outcome(test, PASSED)


def _first_line(text: str) -> str:
    return (text.strip().splitlines() or [""])[0][:_LONGEST_WHY]


def explained(outcomes: Iterable[Outcome], reasons: Reasons) -> list[Outcome]:
    """Attach the known reasons to the tests that did not pass."""

    def explain(outcome: Outcome) -> Outcome:
        if outcome.result == PASSED:
            return outcome
        why = next((why for test, why in reasons.items() if re.search(test, outcome.test)), None)
        return outcome if why is None else replace(outcome, why=why, known=True)

    return list(map(explain, outcomes))


def table(reports: Iterable[Report]) -> str:
    """Format a table of counts, followed by a table of reasons and the tests that each affects."""
    lines = ["| suite | version | passed | failed | skipped | s |", "| --- | --- | --- | --- | --- | --- |"]
    reasons: dict[tuple[str, str, str], list[str]] = {}
    for report in reports:
        counts = [str(report.count(result)) for result in (PASSED, FAILED, SKIPPED)]
        lines.append("| " + " | ".join([report.suite, report.version, *counts, f"{report.took_s:.0f}"]) + " |")
        for outcome in report.outcomes:
            if outcome.result != PASSED:
                reasons.setdefault((report.suite, outcome.result, outcome.why), []).append(outcome.test)
    lines += ["", "| suite | result | tests | why |", "| --- | --- | --- | --- |"]
    for (suite, result, why), tests in reasons.items():
        named = ", ".join(tests) if len(tests) <= _NAMED else f"{len(tests)} tests: {tests[0]}, ..., {tests[-1]}"
        lines.append("| " + " | ".join([suite, result, named, why.replace("|", "\\|") or "?"]) + " |")
    return "\n".join(lines)


_NAMED: Final = 6
