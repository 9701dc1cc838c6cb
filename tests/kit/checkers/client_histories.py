"""Finds anomalies in the responses to clients. It reads only their histories, and shares no code with tierd.

A history is the list of one client's events, in order. Every value that a producer sends is unique.

    Client                   Events
    Idempotent producer      sent, acknowledged, failed
    Transactional producer   started, resumed, sent, acknowledged, committing, committed, aborted, failed, fatal
    COPIER                   started, copied, fatal
    Consumer                 assigned, read, failed
    OPERATOR                 mishap, ready, reported
    FINAL_READER             read

A transaction commits its number as the offset of the group with its producer's name, and a new producer records that
offset as `resumed`. After `committing` without a result, either outcome is right. The copier's input has each offset
as its value. All consumers use `read_committed`, and the final reader reads everything after the others have stopped.

The operator records the unverified ranges in `tierd status`. A report excuses only the records in its range and the
groups that it names. It never excuses the loss of an acknowledged write, or an aborted read.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

OPERATOR = "operator"
FINAL_READER = "final-reader"
COPIER = "copier"
COPIER_INPUT = "input-0"
COPIER_OUTPUT = "output-0"
KEPT_TAIL = "kept tail"
GROUP_AHEAD = "group ahead"


@dataclass(frozen=True, slots=True)
class Event:
    type: str
    time_ms: int = 0
    partition: str = ""
    offset: int = -1
    value: str = ""
    transaction: int | None = None
    count: int = 0
    """The number of offsets that were copied or reported."""
    groups: Sequence[str] = ()
    may_fence: bool = False
    """Whether a mishap allows errors of the running transactional producers."""
    detail: str = ""

    def covers(self, partition: str, offset: int) -> bool:
        return partition == self.partition and self.offset <= offset < self.offset + self.count


History = Sequence[Event]


class Kind(StrEnum):
    LOST_WRITE = "lost write"
    ABORTED_READ = "aborted read"
    TORN_TRANSACTION = "torn transaction"
    DUPLICATE = "duplicate"
    UNSENT_RECORD = "unsent record"
    WRONG_ORDER = "wrong order"
    SKIPPED_RECORD = "skipped record"
    FAILED_CLIENT = "failed client"
    STUCK_CLIENT = "stuck client"


class Anomaly(NamedTuple):
    kind: Kind
    client: str
    detail: str


_Findings = Iterator[tuple[Kind, str]]


def find_anomalies(histories: Mapping[str, History], volatile: Collection[str] = ()) -> list[Anomaly]:
    """The *volatile* partitions do not wait for the bucket, so they may lose records outside of transactions."""
    clients = {name: history for name, history in histories.items() if name not in (OPERATOR, FINAL_READER)}
    checker = _Checker(histories[OPERATOR], histories[FINAL_READER], clients, volatile)
    found = [Anomaly(kind, FINAL_READER, detail) for kind, detail in checker.check_final_read()]
    for name, history in clients.items():
        found += (Anomaly(kind, name, detail) for kind, detail in checker.check_client(name, history))
    return found


def has_progressed(history: History, start_ms: int, last_ms: float = math.inf) -> bool:
    """Return whether a client has begun and completed work in this time, in each of its partitions."""
    recent = [event for event in history if start_ms <= event.time_ms <= last_ms]
    if _select(history, "started"):
        return len(_select(recent, "committed", "copied")) >= 2  # the first may have begun earlier
    sent = {event.value for event in _select(recent, "sent")}
    done = [*_select(recent, "read"), *(event for event in _select(recent, "acknowledged") if event.value in sent)]
    partitions = {event.partition for event in _select(history, "sent", "assigned")}
    return bool(done) and {event.partition for event in done} >= partitions


def _select(history: History, *types: str) -> list[Event]:
    return [event for event in history if event.type in types]


def _group_by(events: Iterable[Event], field: str) -> dict[object, list[Event]]:
    groups = defaultdict(list)
    for event in events:
        groups[getattr(event, field)].append(event)
    return dict(groups)


def _describe(events: Iterable[Event]) -> str:
    return ", ".join(f"{event.value} at {event.partition}@{event.offset}" for event in events)


def _identify(event: Event) -> tuple[str, int, str]:
    return event.partition, event.offset, event.value


class _Checker:
    def __init__(
        self, operator: History, final: History, clients: Mapping[str, History], volatile: Collection[str]
    ) -> None:
        self._operator = operator
        self._volatile = volatile
        self._reports = _select(operator, "reported")
        self._logs = _group_by(final, "partition")
        self._copies = _group_by(final, "value")
        self._stored = set(map(_identify, final))
        self._sent: set[tuple[str, str]] = set()
        self._aborted: set[str] = set()
        for history in clients.values():
            may_commit = {event.transaction for event in _select(history, "committing")}
            may_commit -= {event.transaction for event in _select(history, "aborted")}
            for event in _select(history, "sent"):
                self._sent.add((event.partition, event.value))
                if event.transaction is not None and event.transaction not in may_commit:
                    self._aborted.add(event.value)

    def check_final_read(self) -> _Findings:
        for value, copies in self._copies.items():
            if copies[0].partition == COPIER_OUTPUT:
                continue
            if value in self._aborted:
                yield Kind.ABORTED_READ, _describe(copies)
            if (copies[0].partition, value) not in self._sent:
                yield Kind.UNSENT_RECORD, _describe(copies)
            if len(copies) > 1:
                yield Kind.DUPLICATE, _describe(copies)

    def check_client(self, name: str, history: History) -> _Findings:
        yield from self._check_progress(history)
        yield from self._check_errors(history)
        yield from self._check_writes(history)
        yield from self._check_transactions(history)
        yield from self._check_group_offsets(name, history)
        yield from self._check_reads(history)
        if name == COPIER:
            yield from self._check_copies(history)

    def _check_progress(self, history: History) -> _Findings:
        for ready in _select(self._operator, "ready"):
            mishap, next_ms = self._find_mishap(ready.time_ms)
            if not has_progressed(history, ready.time_ms, next_ms):
                yield Kind.STUCK_CLIENT, f"after {mishap.detail}"

    def _check_errors(self, history: History) -> _Findings:
        """Only a transactional producer that has committed before a recovery may get an error."""
        first_commit_ms = math.inf
        for event in history:
            if event.type == "started":
                first_commit_ms = math.inf
            elif event.type in ("committed", "copied"):
                first_commit_ms = min(first_commit_ms, event.time_ms)
            elif event.type in ("failed", "fatal"):
                mishap, _ = self._find_mishap(event.time_ms)
                if not (mishap.may_fence and first_commit_ms <= mishap.time_ms):
                    yield Kind.FAILED_CLIENT, f"after {mishap.detail}: {event.detail}"

    def _check_writes(self, history: History) -> _Findings:
        committed = {event.transaction for event in _select(history, "committed")}
        for event in _select(history, "acknowledged"):
            is_durable = event.transaction is None and event.partition not in self._volatile
            has_offset = event.offset >= 0  # DUPLICATE_SEQUENCE_NUMBER is a success without one
            is_stored = _identify(event) in self._stored if has_offset else event.value in self._copies
            if (is_durable or event.transaction in committed) and not is_stored:
                yield Kind.LOST_WRITE, _describe([event])
        for partition, sent in _group_by(_select(history, "sent"), "partition").items():
            offsets = [self._copies[event.value][0].offset for event in sent if event.value in self._copies]
            if offsets != sorted(offsets):
                yield Kind.WRONG_ORDER, f"in {partition}"

    def _check_transactions(self, history: History) -> _Findings:
        for number, sent in _group_by(_select(history, "sent"), "transaction").items():
            visible = [self._copies[event.value][0] for event in sent if event.value in self._copies]
            is_torn = number is not None and 0 < len(visible) < len(sent)
            if is_torn and not all(self._is_reported(KEPT_TAIL, read.partition, read.offset) for read in visible):
                yield Kind.TORN_TRANSACTION, f"transaction {number} has only {_describe(visible)}"

    def _check_group_offsets(self, group: str, history: History) -> _Findings:
        last_visible = last_committed = 0
        for event in history:
            if event.type == "sent" and event.transaction is not None and event.value in self._copies:
                last_visible = event.transaction
            elif event.type == "committed":
                last_committed = event.transaction
            elif event.type == "resumed" and event.offset < last_committed:
                yield Kind.LOST_WRITE, f"the group has offset {event.offset} after the commit of {last_committed}"
            elif event.type == "resumed" and event.offset != last_visible:
                mishap, next_ms = self._find_mishap(event.time_ms)
                reports = (report for report in self._reports if mishap.time_ms <= report.time_ms < next_ms)
                if not any(group in report.groups for report in reports):
                    detail = f"the group has offset {event.offset} with the records of transaction {last_visible}"
                    yield Kind.TORN_TRANSACTION, f"after {mishap.detail}: {detail}"

    def _check_reads(self, history: History) -> _Findings:
        """A running consumer must have read a prefix of each final log."""
        for partition, reads in _group_by(_select(history, "read"), "partition").items():
            counts = Counter(map(_identify, reads))
            kept = [read for read in reads if _identify(read) in self._stored]
            end = max((read.offset for read in kept), default=0)
            for record in self._logs.get(partition, ()):
                if record.offset < end and _identify(record) not in counts:
                    yield Kind.SKIPPED_RECORD, _describe([record])
            if partition in self._volatile:
                continue  # a retry may store a lost record again
            for read in {_identify(read): read for read in reads}.values():
                if read.value in self._aborted:
                    yield Kind.ABORTED_READ, _describe([read])
                elif _identify(read) not in self._stored:
                    yield Kind.LOST_WRITE, f"{_describe([read])} was read"
                elif counts[_identify(read)] > 1:
                    yield Kind.DUPLICATE, f"{_describe([read])} was read again"

    def _check_copies(self, history: History) -> _Findings:
        """The output must be a prefix of the input."""
        results = _group_by(self._logs.get(COPIER_OUTPUT, ()), "value")
        acknowledged = sum(event.count for event in _select(history, "copied"))
        if len(results) < acknowledged:
            yield Kind.LOST_WRITE, f"{len(results)} of {acknowledged} committed results are stored"
        for offset in range(max(map(int, results), default=-1) + 1):
            copies = results.get(str(offset), [])
            if not copies and not self._is_reported(GROUP_AHEAD, COPIER_INPUT, offset, COPIER):
                yield Kind.SKIPPED_RECORD, f"input {offset} has no result"
            if not all(self._is_reported(KEPT_TAIL, COPIER_OUTPUT, copy.offset, COPIER) for copy in copies[:-1]):
                yield Kind.DUPLICATE, _describe(copies)

    def _is_reported(self, reason: str, partition: str, offset: int, group: str | None = None) -> bool:
        reports = (report for report in self._reports if report.detail == reason and report.covers(partition, offset))
        return any(group is None or group in report.groups for report in reports)

    def _find_mishap(self, time_ms: int) -> tuple[Event, float]:
        """Return the last mishap up to this time, and the time of the next one."""
        last = Event("mishap", detail="the first start")
        for mishap in _select(self._operator, "mishap"):
            if mishap.time_ms > time_ms:
                return last, mishap.time_ms
            last = mishap
        return last, math.inf
