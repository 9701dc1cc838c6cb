"""Reduces the status document to a verdict, problems grouped by cause, and totals for each topic.

Messages may contain any text from users and servers. Pass them through `text.sanitize` before showing them.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import pairwise
from typing import NamedTuple

from tierd.base.clock import format_timestamp
from tierd.base.text import counted, format_topic_command
from tierd.config.modes import describe_mode
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS
from tierd.remote.format.failures import Operation
from tierd.remote.format.views import ClaimState, WaitReason
from tierd.status.document import PartitionRow, ProblemRow, Row, StatusDocument
from tierd.status.mirror_progress import FetchState
from tierd.status.problems import Cause, StatusFinding, add_finding
from tierd.status.recovery_point import NOTHING_ARCHIVED, RecoveryState, RecoveryText, describe_recovery
from tierd.status.text import describe_refusal, format_time, format_wait, size
from tierd.status.wal import add_wal_details, describe_loss


# --- Divides a partition's offsets into ranges by where they are stored: on local disk, in the bucket, or both.
class Location(StrEnum):
    """Where a range of offsets is stored. The values are shown to users."""

    REMOTE = "remote only"
    BOTH = "both"
    LOGGED = "local and WAL"
    """In no uploaded segment yet, but in the write-ahead log in the bucket."""
    LOCAL = "local only"
    GAP = "gap"
    UNKNOWN = "unknown"
    """Not on the local disk, and the state of the bucket is not known."""


class OffsetRange(NamedTuple):
    location: Location
    start: int
    stop: int


def find_offset_ranges(row: PartitionRow, mode: str | None) -> list[OffsetRange]:
    """Return ascending ranges that cover [log_start, log_end) of a partition in the status document.

    The list is empty if the partition is empty or its offsets are unknown.
    """
    start, end = row["log_start"], row["log_end"]
    if start is None or end is None:
        return []
    local_start = end if not describe_mode(mode).writes_bucket or row["local_start"] is None else row["local_start"]
    copied_to = row["copied_to"] or 0
    logged_to = row["logged_to"] or 0
    gaps = row["gaps"]
    remote_gaps = [*gaps, *(row["remote_gaps"] or ())]
    # If the logs are Kafka's, `gaps` describes only the bucket.
    local_gaps = () if describe_mode(mode).follows_cluster else gaps
    edges = {start, end, local_start, copied_to, logged_to, *(edge for gap in remote_gaps for edge in gap)}
    bounds = sorted(edge for edge in edges if start <= edge <= end)
    not_remote, not_local = _find_covered(bounds, remote_gaps), _find_covered(bounds, local_gaps)
    ranges: list[OffsetRange] = []
    for first, stop in pairwise(bounds):
        is_remote = first < copied_to and first not in not_remote
        if first >= local_start and first not in not_local:
            is_logged = copied_to <= first < logged_to
            location = Location.BOTH if is_remote else Location.LOGGED if is_logged else Location.LOCAL
        elif is_remote:
            location = Location.REMOTE
        else:
            location = Location.UNKNOWN if row["remote_bytes"] is None and first not in not_remote else Location.GAP
        if ranges and ranges[-1].location is location:
            first = ranges.pop().start
        ranges.append(OffsetRange(location, first, stop))
    return ranges


def is_gap_on_disk(row: PartitionRow, mode: str | None) -> bool:
    """Return whether the disk has the only copy of offsets that the bucket has lost. The archive lag ignores those."""
    if not row["remote_gaps"]:
        return False
    local_only = (found for found in find_offset_ranges(row, mode) if found.location is Location.LOCAL)
    return any(found.start < (row["copied_to"] or 0) for found in local_only)


def _find_covered(offsets: Sequence[int], gaps: Sequence[Sequence[int]]) -> set[int]:
    """Return those of the ascending *offsets* that are in one of the [start, stop) *gaps*, which may overlap."""
    pending, covered, covered_to = sorted(map(tuple, gaps), reverse=True), set(), 0
    for offset in offsets:
        while pending and pending[-1][0] <= offset:
            covered_to = max(covered_to, pending.pop()[1])
        if offset < covered_to:
            covered.add(offset)
    return covered


# --- The verdict and the totals.
TIERER_UNRESPONSIVE = "the tierer is not responding"
_PENDING_CLAIM = "the claim on the bucket is pending"
_ROWS_PER_STEP = 25
_BLOCKING_REASONS = frozenset(
    {
        *(WaitReason.OPEN_TRANSACTION, WaitReason.HUNG, WaitReason.RETRYING, WaitReason.CLAIM),
        *(WaitReason.PAUSED, WaitReason.UNKNOWN, WaitReason.LOST, WaitReason.READ_ONLY, WaitReason.SOURCE),
    }
)
"""The reasons for waiting that are not part of a segment's normal way to the bucket."""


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
    DELAYING = "delaying"
    """The recovery point is absent or too old because of it, but that is not a problem yet."""
    DELETED = "deleted"
    """Kafka no longer has the topic."""
    UNTIERED = "untiered"
    UNKNOWN = "unknown"


_RANKS = {TopicState.PROBLEM: 0, TopicState.BLOCKED: 1, TopicState.DELAYING: 1, TopicState.DELETED: 3}


def rank_state(state: TopicState) -> int:
    """Return a sort key that puts what needs attention first, and deleted topics last."""
    return _RANKS.get(state, 2)


@dataclass(slots=True)
class Totals:
    """Sums over partitions. A size is None if that of any partition is unknown."""

    partitions: int = 0
    local_bytes: int | None = 0
    remote_bytes: int | None = 0
    oldest_unarchived_ms: int | None = None
    """Records in the write-ahead log count as archived, if the row says which those are."""
    has_unknown_lag: bool = False
    """Whether a tiered partition may have records outside the bucket whose age is not known."""
    is_tiered: bool = False
    offsets: Counter[Location] = field(default_factory=Counter)
    """The number of offsets in each location."""
    logged_bytes: int | None = None
    """What the write-ahead log adds to `remote_bytes`. None if it has none of the partitions."""

    @classmethod
    def of_partition(cls, row: PartitionRow, mode: str | None) -> Totals:
        offsets: Counter[Location] = Counter()
        for location, start, stop in find_offset_ranges(row, mode):
            offsets[location] += stop - start
        is_tiered = not row["waiting"] or row["waiting"]["reason"] not in (WaitReason.UNTIERED, WaitReason.INTERNAL)
        age_ms = row["oldest_unarchived_ms"]
        is_behind = row["log_end"] is None or row["log_end"] > max(row["copied_to"] or 0, row["log_start"] or 0)
        if describe_mode(mode).mirrors_cluster and row["source"] is None:
            is_behind = True  # only the source knows
        in_kafka = describe_mode(mode).follows_cluster
        is_bucket_only = not describe_mode(mode).writes_bucket or (
            in_kafka and row["local_start"] == row["log_end"] != 0
        )
        has_unknown_lag = is_tiered and (is_behind or is_bucket_only) and age_ms is None
        if row["at_risk_ms"] is not None:
            age_ms, has_unknown_lag = row["at_risk_ms"] or None, False
        elif row["logged_to"] is not None and row["logged_to"] == row["log_end"]:
            age_ms, has_unknown_lag = None, is_tiered  # a stopped mirror, whose source may have more
        local_bytes = None if in_kafka else row["local_bytes"]  # tierd does not measure Kafka's files
        return cls(
            1, local_bytes, row["remote_bytes"], age_ms, has_unknown_lag, is_tiered, offsets, row["logged_bytes"]
        )

    def add(self, other: Totals) -> None:
        self.partitions += other.partitions
        self.local_bytes = _add_known(self.local_bytes, other.local_bytes)
        self.remote_bytes = _add_known(self.remote_bytes, other.remote_bytes)
        if other.oldest_unarchived_ms is not None:
            self.oldest_unarchived_ms = max(self.oldest_unarchived_ms or 0, other.oldest_unarchived_ms)
        if other.logged_bytes is not None:
            self.logged_bytes = (self.logged_bytes or 0) + other.logged_bytes
        self.has_unknown_lag |= other.has_unknown_lag
        self.is_tiered |= other.is_tiered
        for location, count in other.offsets.items():
            self.offsets[location] += count

    @property
    def bucket_bytes(self) -> int | None:
        """The size of the records in the bucket, in segments or in the write-ahead log."""
        return _add_known(self.remote_bytes, self.logged_bytes or 0)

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
    rows: list[PartitionRow] = field(default_factory=list)
    state: TopicState = TopicState.OK

    @property
    def is_internal(self) -> bool:
        return self.name in LOCAL_ONLY_TOPICS


@dataclass(slots=True)
class Summary:
    """What `tierd status` and the status page show. It is complete once `fill` is exhausted; see `summarize`."""

    document: StatusDocument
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
    """PROBLEM, BLOCKED or DELAYING for the partitions concerned, by name."""
    _deleted_ids: frozenset[str] = frozenset()

    @property
    def mode(self) -> str | None:
        return self.document["mode"]

    @property
    def verdict(self) -> Verdict:
        if not self.document["running"]:
            return Verdict.STARTING if self.document["starting"] else Verdict.STOPPED
        health = self.document["health"]
        status = Verdict.UNKNOWN if health is None else health["status"]
        return Verdict.UNKNOWN if status == Verdict.OK and self._is_tierer_unresponsive else Verdict(status)

    @property
    def has_problem(self) -> bool:
        """Whether `tierd status --check` fails."""
        return self.verdict is not Verdict.OK or bool(self.problems)

    @property
    def _is_tierer_unresponsive(self) -> bool:
        return self.document["tierer_responding"] is False

    @property
    def recovery(self) -> RecoveryText | None:
        if (row := self.document["recovery_point"]) is None:
            return None
        has_local_only_gap = any(is_gap_on_disk(part, self.mode) for part in self.document["partitions"])
        goes_by_lag = describe_mode(self.mode).accepts_writes and not has_local_only_gap
        wal = self.document["wal"]
        if goes_by_lag and not self.totals.is_tiered and row["state"] == RecoveryState.PER_PARTITION:
            return add_wal_details(NOTHING_ARCHIVED, wal)
        if goes_by_lag and self.totals.is_tiered and wal is not None and wal["at_risk_ms"] is not None:
            return add_wal_details(describe_loss(wal["at_risk_ms"]), wal)
        is_lag_known = goes_by_lag and not self.totals.has_unknown_lag
        return add_wal_details(describe_recovery(row, self.totals.lag_ms if is_lag_known else None), wal)

    @property
    def pause(self) -> str | None:
        """The line that announces `tierd pause`."""
        if (pause := self.document["pause"]) is None:
            return None
        return f"uploads paused since {format_timestamp(pause['since_ms'])}{pause['why'] and ': '}{pause['why']}"

    @property
    def transaction_notes(self) -> list[str]:
        """The notes that name the transactions which a recovery has affected. The operator must check each of them."""
        rows = [row for row in self.document["unverified"] or () if row.get("transactions")]
        return list(describe_unverified(rows, self.document["partitions"])) if rows else []

    @property
    def fleet_error(self) -> str | None:
        error = self.document["fleet_error"]
        return None if self._is_announced(error) else error

    def _is_announced(self, message: str | None) -> bool:
        """Return whether *message* is that of an outage or the pause, which are shown once for all partitions."""
        pause, source = self.document["pause"] or {}, self.document["source"] or {}
        return message in (self.document["outage"], pause.get("detail"), source.get("error"))

    def fill(self) -> Iterator[None]:
        """Compute the summary. Yield after every few rows, so that the caller can serve other work in between."""
        document = self.document
        self._deleted_ids = frozenset((document["recovery_point"] or {}).get("deleted_topic_ids", ()))
        for condition in self._list_conditions():
            self.problems[condition] = Cause([StatusFinding(None, condition)])
        source_error = (document["source"] or {}).get("error")
        if source_error and source_error not in self.problems:  # it is within its grace period
            self.notes.append(source_error)
        self.notes += (note for note in _list_notes(document) if not self._is_announced(note))
        yield from _add_in_steps(self._add_partition, document["partitions"])
        yield from _add_in_steps(self._add_problem, document["problems"])
        if (bucket := document["bucket"]) is not None:
            yield from _add_in_steps(self._add_refused_delete, bucket["delete_refused"])
        yield from _add_in_steps(self._add_blocked_upload, document["partitions"])
        self._mark_delaying_partition()
        health = document["health"]
        if not self.problems and health is not None:  # a failure can end between the health check and its query
            for reason in health["reasons"]:
                self.problems[reason] = Cause([StatusFinding(None, reason)])

    def _list_conditions(self) -> Iterator[str]:
        document = self.document
        yield from document["conditions"] or ()
        if document["running"]:
            if self._is_tierer_unresponsive and document["tierer_error"] is None:
                yield f"{TIERER_UNRESPONSIVE}, so the state of the bucket is unknown"
            return
        if document["trouble"]:
            yield document["trouble"]
        for directory in document["directories"] or ():
            if directory["state"] == "offline":
                yield f"{directory['path']} is offline: {directory['reason']}"

    def _add_partition(self, row: PartitionRow) -> None:
        totals = Totals.of_partition(row, self.mode)
        if (topic := self.topics.get(row["topic"])) is None:
            topic = self.topics[row["topic"]] = TopicSummary(row["topic"])
        topic.rows.append(row)
        topic.totals.add(totals)
        topic.state = self.find_default_state(row, topic.totals)
        self.totals.add(replace(totals, has_unknown_lag=False) if topic.state is TopicState.DELETED else totals)

    def _mark_delaying_partition(self) -> None:
        row, text = self.document["recovery_point"], self.recovery
        if row is None or text is None or not text.is_doubtful or row["topic"] not in self.topics:
            return
        self.states.setdefault(f"{row['topic']}-{row['partition']}", TopicState.DELAYING)
        topic = self.topics[row["topic"]]
        topic.state = min(topic.state, TopicState.DELAYING, key=rank_state)

    def find_default_state(self, row: PartitionRow, totals: Totals) -> TopicState:
        """Return the state of *row*, or of its topic, if that has no problem and no blocked upload."""
        if row["topic_id"] in self._deleted_ids or (row["source"] or {}).get("state") == FetchState.RETIRING:
            return TopicState.DELETED
        if not totals.is_tiered:
            return TopicState.UNTIERED
        is_known = self.document["running"] and self.verdict is not Verdict.UNKNOWN and not self._is_tierer_unresponsive
        return TopicState.OK if is_known else TopicState.UNKNOWN

    @property
    def _is_claim_pending(self) -> bool:
        """Whether the claim is pending. If so, one of the conditions has the cause."""
        return self.document["claim"] == ClaimState.PENDING

    def _add_problem(self, problem: ProblemRow) -> None:
        if problem["operation"] == Operation.CLAIM and self._is_claim_pending:
            return
        self._record(problem["kind"], problem["where"], problem["detail"], problem["topic"], problem["partition"])

    def _add_refused_delete(self, refusal: Row) -> None:
        detail = describe_refusal(refusal)
        self._record("refused delete", refusal["where"], detail, refusal["topic"], refusal["partition"])

    def _record(self, kind: str, where: str, detail: str, topic: str | None, partition: int | None) -> None:
        if topic in self.topics:
            self.topics[topic].state = TopicState.PROBLEM
        else:
            topic = None  # it has no row to link to or to select
        if topic is not None and partition is not None:
            self.states[f"{topic}-{partition}"] = TopicState.PROBLEM
        if not self._is_announced(detail):
            add_finding(self.problems, kind, StatusFinding(where, detail, topic, is_partition=partition is not None))

    def _add_blocked_upload(self, row: PartitionRow) -> None:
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
        is_cause_shown = waiting["reason"] == WaitReason.CLAIM and self._is_claim_pending
        detail = format_wait(waiting["reason"], _PENDING_CLAIM if is_cause_shown else waiting["detail"])
        add_finding(self.blocked, waiting["reason"], StatusFinding(name, detail, topic.name, is_partition=True))


def _add_in_steps[Item](add: Callable[[Item], None], rows: Iterable[Item]) -> Iterator[None]:
    for number, row in enumerate(rows, 1):
        add(row)
        if number % _ROWS_PER_STEP == 0:
            yield


def summarize(document: StatusDocument) -> Summary:
    summary = Summary(document)
    for _ in summary.fill():
        pass
    return summary


def omit_repeated(notes: Iterable[str], shown: Sequence[str]) -> list[str]:
    """Return the notes that are not already the end of a message in *shown*."""
    return [note for note in notes if not any(text == note or text.endswith(f": {note}") for text in shown)]


def describe_deleted_topic(row: Row) -> str:
    """Describe an entry of `deleted_topics`."""
    return (
        f"{row['topic']} was deleted; its {size(row['remote_bytes'])} in the bucket "
        f"will be removed after {format_time(row['due_ms'])}"
    )


def describe_unverified(rows: Iterable[Row], partitions: Iterable[PartitionRow] = ()) -> Iterator[str]:
    """Yield a note on the entries of `unverified` for each history, reason and set of affected consumer groups.

    *partitions* show who has each name.
    """
    current_ids = {row["topic"]: row["topic_id"] for row in partitions}
    groups: dict[tuple[str, ...], list[Row]] = {}
    for row in rows:
        is_current = not current_ids or current_ids.get(row["topic"]) == row["topic_id"]
        name = row["topic"] if is_current else f"{row['topic']}.{row['topic_id']}"
        groups.setdefault((name, row["reason"], *row.get("groups", ())), []).append(row)
    for (name, *_), (first, *others) in groups.items():
        more = f" (and {counted(len(others), 'more range')}; see --json)" if others else ""
        remedy = f"{format_topic_command('gaps acknowledge', name, {'--why': 'TEXT'})} ends this note"
        yield f"{name}-{first['partition']}{more}: {first['detail']}; {remedy}"


def _list_notes(document: StatusDocument) -> Iterator[str]:
    """Yield the information that is not a problem, most important first."""
    yield from document["warnings"] or ()
    if document["unverified"]:
        yield from describe_unverified(document["unverified"], document["partitions"])
    if not document["running"] and not document["partitions"]:
        for directory in document["directories"] or ():
            if directory["state"] != "offline" and directory["id"] is None:
                yield f"tierd has not started in {directory['path']} yet, or the path is wrong"
    conditions = document["conditions"] or ()
    for space in document["pin_space"] or ():
        if space["detail"] and space["detail"] not in conditions:
            yield space["detail"]
    if (bucket := document["bucket"]) is not None:
        yield from reversed(bucket["notes"])  # the bucket's configuration comes last
    if document["set_aside"]:
        files = counted(document["set_aside"], "corrupt or outdated file was", "corrupt or outdated files were")
        yield f"{files} quarantined, in whole or in part"
    if (backlog := _describe_compaction_backlog(document["partitions"])) is not None:
        yield backlog


def _describe_compaction_backlog(rows: Iterable[PartitionRow]) -> str | None:
    compacted = {
        f"{row['topic']}-{row['partition']}": stats
        for row in rows
        if (stats := row["compaction"]) is not None and row["topic"] not in LOCAL_ONLY_TOPICS
    }
    dirty_bytes = {name: stats["dirty_bytes"] for name, stats in compacted.items() if stats["dirty_bytes"]}
    if not dirty_bytes:
        return None
    largest = max(dirty_bytes, key=dirty_bytes.__getitem__)
    return (
        f"compaction backlog: {len(dirty_bytes)} of {counted(len(compacted), 'compacted partition')}; the largest is "
        f"{largest} with {size(dirty_bytes[largest])}, {compacted[largest]['dirty_ratio']:.0%} of its cleanable bytes"
    )
