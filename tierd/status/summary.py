"""Reduces the status document to a verdict, problems grouped by cause, and totals for each topic.

Messages may contain any text from users and servers. Pass them through `text.sanitize` before showing them. The
document may come from a daemon of an earlier release, which lacks some keys.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from tierd.base.clock import format_timestamp
from tierd.base.text import counted
from tierd.config.modes import describe_mode
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS
from tierd.remote.status.views import WaitReason
from tierd.status.offset_ranges import Location, find_offset_ranges
from tierd.status.text import format_refused_delete, format_time, format_wait, size

Row = Mapping[str, Any]

TIERER_UNRESPONSIVE = "the tierer is not responding"
_ROWS_PER_STEP = 25
_BLOCKING_REASONS = frozenset(
    {
        *(WaitReason.OPEN_TRANSACTION, WaitReason.HUNG, WaitReason.RETRYING, WaitReason.CLAIM, WaitReason.CLOCK),
        *(WaitReason.PAUSED, WaitReason.UNKNOWN, WaitReason.LOST, WaitReason.READ_ONLY, WaitReason.SOURCE),
    }
)
"""The reasons for waiting that are not part of a segment's normal way to the bucket."""
_ATTEMPTS = re.compile(r" \(\d+ attempts\)")
_VARIABLE = re.compile(r"[\d/]")


class Verdict(StrEnum):
    """The overall state. The first three values are those of /health."""

    OK = "ok"
    DEGRADED = "degraded"
    FAILING = "failing"
    UNKNOWN = "unknown"
    """/health has no complaint yet, but a part of the status could not be obtained."""
    STARTING = "starting"
    STOPPED = "stopped"


class TopicState(StrEnum):
    OK = "ok"
    PROBLEM = "problem"
    BLOCKED = "blocked"
    """Uploads of at least one partition are blocked."""
    UNTIERED = "untiered"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem or a blocked upload."""

    where: str | None
    """A partition, topic or path. None if the finding concerns the whole daemon."""
    detail: str
    topic: str | None = None
    is_partition: bool = False

    def __str__(self) -> str:
        return self.detail if self.where is None else f"{self.where}: {self.detail}"


@dataclass(slots=True)
class Cause:
    """Findings whose messages differ only in numbers, paths and object keys."""

    findings: list[Finding] = field(default_factory=list)
    partitions: set[str | None] = field(default_factory=set)

    def add(self, finding: Finding) -> None:
        self.findings.append(finding)
        if finding.is_partition:
            self.partitions.add(finding.where)

    @property
    def count(self) -> str | None:
        """How many partitions or findings have this cause, or None if there is only one finding."""
        if len(self.findings) == 1:
            return None
        return f"{len(self.partitions)} partitions" if len(self.partitions) > 1 else f"{len(self.findings)} times"

    def __str__(self) -> str:
        return str(self.findings[0]) if self.count is None else f"{self.count}, such as {self.findings[0]}"


@dataclass(slots=True)
class Totals:
    """Sums over partitions. A size is None if that of any partition is unknown."""

    partitions: int = 0
    local_bytes: int | None = 0
    remote_bytes: int | None = 0
    oldest_unarchived_ms: int | None = None
    has_unknown_lag: bool = False
    """Whether a tiered partition may have records outside the bucket whose age is not known."""
    is_tiered: bool = False
    offsets: Counter[Location] = field(default_factory=Counter)
    """The number of offsets in each location."""

    @classmethod
    def of_partition(cls, row: Row, mode: str | None) -> "Totals":
        offsets: Counter[Location] = Counter()
        for location, start, stop in find_offset_ranges(row, mode):
            offsets[location] += stop - start
        is_tiered = not row["waiting"] or row["waiting"]["reason"] not in (WaitReason.UNTIERED, WaitReason.INTERNAL)
        age_ms = row.get("oldest_unarchived_ms", row["oldest_uncopied_ms"])
        is_behind = row["log_end"] is None or row["log_end"] > max(row["copied_to"] or 0, row["log_start"] or 0)
        if describe_mode(mode).mirrors_cluster and row.get("source") is None:
            is_behind = True  # only the source knows
        in_kafka = describe_mode(mode).follows_cluster
        is_bucket_only = not describe_mode(mode).writes_bucket or (
            in_kafka and row["local_start"] == row["log_end"] != 0
        )
        has_unknown_lag = is_tiered and (is_behind or is_bucket_only) and age_ms is None
        local_bytes = None if in_kafka else row["local_bytes"]  # tierd does not measure Kafka's files
        return cls(1, local_bytes, row["remote_bytes"], age_ms, has_unknown_lag, is_tiered, offsets)

    def add(self, other: "Totals") -> None:
        self.partitions += other.partitions
        self.local_bytes = _add_known(self.local_bytes, other.local_bytes)
        self.remote_bytes = _add_known(self.remote_bytes, other.remote_bytes)
        if other.oldest_unarchived_ms is not None:
            self.oldest_unarchived_ms = max(self.oldest_unarchived_ms or 0, other.oldest_unarchived_ms)
        self.has_unknown_lag |= other.has_unknown_lag
        self.is_tiered |= other.is_tiered
        for location, count in other.offsets.items():
            self.offsets[location] += count

    @property
    def lag_ms(self) -> int | None:
        """The largest known archive lag. It is 0 if everything is archived, and None if unknown or not applicable."""
        if self.oldest_unarchived_ms is not None:
            return max(1, self.oldest_unarchived_ms)
        return 0 if self.is_tiered and not self.has_unknown_lag else None


def _add_known(first: int | None, second: int | None) -> int | None:
    return None if first is None or second is None else first + second


@dataclass(slots=True)
class TopicSummary:
    name: str
    totals: Totals = field(default_factory=Totals)
    rows: list[Row] = field(default_factory=list)
    state: TopicState = TopicState.OK

    @property
    def is_internal(self) -> bool:
        return self.name in LOCAL_ONLY_TOPICS


@dataclass(slots=True)
class Summary:
    """What `tierd status` and the status page show. It is complete once `fill` is exhausted; see `summarize`."""

    document: Row
    topics: dict[str, TopicSummary] = field(default_factory=dict)
    """In the order of the document, which is by name."""
    totals: Totals = field(default_factory=Totals)
    """Over all topics, including the internal ones."""
    problems: dict[object, Cause] = field(default_factory=dict)
    """The problems of the whole daemon come first."""
    blocked: dict[object, Cause] = field(default_factory=dict)
    """The blocked uploads of partitions that have no problem. They do not affect the verdict."""
    notes: list[str] = field(default_factory=list)
    states: dict[str, TopicState] = field(default_factory=dict)
    """PROBLEM or BLOCKED for the partitions concerned, by name."""

    @property
    def mode(self) -> str | None:
        return self.document.get("mode")

    @property
    def verdict(self) -> Verdict:
        if not self.document["running"]:
            return Verdict.STARTING if self.document.get("starting") else Verdict.STOPPED
        status = (self.document.get("health") or {}).get("status") or Verdict.UNKNOWN
        return Verdict.UNKNOWN if status == Verdict.OK and self._is_tierer_unresponsive else Verdict(status)

    @property
    def _is_tierer_unresponsive(self) -> bool:
        return self.document.get("tierer_responding") is False

    @property
    def _conditions(self) -> Sequence[str]:
        return self.document.get("conditions") or ()

    @property
    def pause(self) -> str | None:
        """The line that announces `tierd pause`."""
        if (pause := self.document.get("pause")) is None:
            return None
        return f"uploads paused since {format_timestamp(pause['since_ms'])}{pause['why'] and ': '}{pause['why']}"

    @property
    def fleet_error(self) -> str | None:
        error: str | None = self.document.get("fleet_error")
        return None if self._is_announced(error) else error

    def _is_announced(self, message: str | None) -> bool:
        """Return whether *message* is that of an outage or the pause, which are shown once for all partitions."""
        pause, source = self.document.get("pause") or {}, self.document.get("source") or {}
        return message in (self.document.get("outage"), pause.get("detail"), source.get("error"))

    def fill(self) -> Iterator[None]:
        """Compute the summary. Yield after every few rows, so that the caller can serve other work in between."""
        document = self.document
        for condition in self._list_conditions():
            self.problems[condition] = Cause([Finding(None, condition)])
        self.notes += (note for note in _list_notes(document) if not self._is_announced(note))
        for add, rows in (
            (self._add_partition, document["partitions"]),
            (self._add_problem, document.get("problems") or ()),
            (self._add_refused_delete, (document.get("bucket") or {}).get("delete_refused") or ()),
            (self._add_blocked_upload, document["partitions"]),
        ):
            for number, row in enumerate(rows, 1):
                add(row)
                if number % _ROWS_PER_STEP == 0:
                    yield
        if not self.problems:  # a failure can end between the health check and the query for its details
            for reason in (document.get("health") or {}).get("reasons") or ():
                self.problems[reason] = Cause([Finding(None, reason)])

    def _list_conditions(self) -> Iterator[str]:
        document = self.document
        conditions = document.get("conditions")
        yield from conditions or ()
        if conditions is not None and document["running"]:
            if self._is_tierer_unresponsive and not any("the tierer" in condition for condition in conditions):
                yield f"{TIERER_UNRESPONSIVE}, so the state of the bucket is unknown"
            return
        if document["running"]:
            yield "the daemon is an earlier release that reports no verdict here; restart it, or query /health"
        if document.get("trouble"):
            yield document["trouble"]
        for directory in document.get("directories") or ():
            if directory["state"] == "offline":
                yield f"{directory['path']} is offline: {directory['reason']}"

    def _add_partition(self, row: Row) -> None:
        totals = Totals.of_partition(row, self.mode)
        if (topic := self.topics.get(row["topic"])) is None:
            topic = self.topics[row["topic"]] = TopicSummary(row["topic"])
        topic.rows.append(row)
        topic.totals.add(totals)
        self.totals.add(totals)
        topic.state = self.find_default_state(topic.totals)

    def find_default_state(self, totals: Totals) -> TopicState:
        """Return the state of a topic or partition that has no problem and no blocked upload."""
        if not totals.is_tiered:
            return TopicState.UNTIERED
        is_known = self.document["running"] and self.verdict is not Verdict.UNKNOWN and not self._is_tierer_unresponsive
        return TopicState.OK if is_known else TopicState.UNKNOWN

    def _add_problem(self, problem: Row) -> None:
        where, error = problem["where"], problem["detail"].partition(": ")[2]
        if where == "bucket" and error and any(text.endswith(f": {error}") for text in self._conditions):
            return
        name, _, number = where.rpartition("/")[2].rpartition("-")
        is_partition = number.isdigit() and name in self.topics
        topic = self.topics.get(name if is_partition else where)
        if topic is not None:
            topic.state = TopicState.PROBLEM
        if is_partition:
            self.states[f"{name}-{number}"] = TopicState.PROBLEM
        finding = Finding(where, problem["detail"], None if topic is None else topic.name, is_partition)
        if not self._is_announced(finding.detail):
            _add_finding(self.problems, problem["kind"], finding)

    def _add_refused_delete(self, refusal: Row) -> None:
        detail = format_refused_delete(refusal).removeprefix(f"{refusal['where']}: ")
        self._add_problem({"kind": "refused delete", "where": refusal["where"], "detail": detail})

    def _add_blocked_upload(self, row: Row) -> None:
        waiting, name = row["waiting"], f"{row['topic']}-{row['partition']}"
        if not waiting or waiting["reason"] not in _BLOCKING_REASONS or name in self.states:
            return
        topic = self.topics[row["topic"]]
        if waiting["reason"] == WaitReason.UNKNOWN and (self._is_tierer_unresponsive or not self.document["running"]):
            return  # the verdict says so
        self.states[name] = TopicState.BLOCKED
        if topic.state is not TopicState.PROBLEM:
            topic.state = TopicState.BLOCKED
        if self._is_announced(waiting["detail"]):
            return
        detail = format_wait(waiting["reason"], waiting["detail"])
        for condition in self._conditions:  # the cause of a pending claim is among the problems
            detail = detail.removesuffix(f": {condition.partition(': ')[2]}")
        _add_finding(self.blocked, waiting["reason"], Finding(name, detail, topic.name, is_partition=True))


def summarize(document: Row) -> Summary:
    summary = Summary(document)
    for _ in summary.fill():
        pass
    return summary


def group_findings(findings: Iterable[Finding]) -> list[Cause]:
    causes: dict[object, Cause] = {}
    for finding in findings:
        _add_finding(causes, "", finding)
    return list(causes.values())


def omit_repeated(notes: Iterable[str], shown: Sequence[str]) -> list[str]:
    """Return the notes that are not already the end of a message in *shown*."""
    return [note for note in notes if not any(text == note or text.endswith(f": {note}") for text in shown)]


def _add_finding(causes: dict[object, Cause], kind: str, finding: Finding) -> None:
    words = _ATTEMPTS.sub("", finding.detail).split()
    key = (kind, *(word for word in words if not _VARIABLE.search(word)))
    if key not in causes:
        causes[key] = Cause()
    causes[key].add(finding)


def describe_deleted_topic(row: Row) -> str:
    """Describe an entry of `deleted_topics`."""
    return (
        f"{row['topic']} was deleted; its {size(row['remote_bytes'])} in the bucket "
        f"will be removed after {format_time(row['due_ms'])}"
    )


def _list_notes(document: Row) -> Iterator[str]:
    """Yield the information that is not a problem, most important first."""
    yield from document.get("warnings") or ()
    if not document["running"] and not document["partitions"]:
        for directory in document.get("directories") or ():
            if directory["state"] != "offline" and directory["id"] is None:
                yield f"tierd has not started in {directory['path']} yet, or the path is wrong"
    conditions = document.get("conditions") or ()
    for space in document.get("pin_space") or ():
        if space["detail"] and space["detail"] not in conditions:
            yield space["detail"]
    yield from reversed((document.get("bucket") or {}).get("notes") or ())  # the bucket's configuration comes last
    if document.get("set_aside"):
        files = counted(document["set_aside"], "corrupt or diverged file was", "corrupt or diverged files were")
        yield f"{files} quarantined, in whole or in part"
    compacted = [row for row in document["partitions"] if row.get("compaction")]
    if dirty := [
        row for row in compacted if row["compaction"]["dirty_bytes"] and row["topic"] not in LOCAL_ONLY_TOPICS
    ]:
        row = max(dirty, key=lambda row: row["compaction"]["dirty_bytes"])
        stats, count = row["compaction"], sum(row["topic"] not in LOCAL_ONLY_TOPICS for row in compacted)
        yield (
            f"compaction backlog: {len(dirty)} of {counted(count, 'compacted partition')}; the largest is "
            f"{row['topic']}-{row['partition']} with {size(stats['dirty_bytes'])}, "
            f"{stats['dirty_ratio']:.0%} of its cleanable bytes"
        )
