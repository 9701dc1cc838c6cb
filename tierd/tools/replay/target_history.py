"""Reads what earlier runs have written, and decides whether this run may write. Blocking.

See `progress.py` for the whole rule and its terms. For each target, the first row that matches applies:

    Option      Checkpoints of this replay                      Target      Result
    --restart   since a restart, and none of their records      any         resume
                has been deleted
    --restart   any                                             empty       restart: all earlier progress is stale
    --restart   any                                             not empty   refusal
    other       some                                            any         resume
    --append    none                                            any         begin
    neither     none                                            empty       begin
    neither     none                                            not empty   refusal

A target is empty if it has no committed record and no open transaction. Aborted records do not count, because a run
that was killed before its first commit leaves them. `rerun_checks.py` can still refuse to resume or begin.

All replays share the progress topic, and it is read with `read_committed`. An open transaction of another replay hides
every later record, including committed checkpoints of this one, and resuming without those would send their records
again. A run that will write therefore waits for that transaction to end, and is refused if it does not.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field

from tierd.base.errors import StartRefused
from tierd.base.text import list_some
from tierd.remote.status.views import ArchivedTopic
from tierd.tools.replay import rerun_checks
from tierd.tools.replay.progress import ProgressRecord, ReplayKey, TargetHistory, encode_restart, parse_history
from tierd.tools.replay.target_cluster import TargetCluster, TargetError
from tierd.tools.replay.target_policy import TargetTopic, check_progress_topic
from tierd.tools.replay.target_records import find_nonempty, find_with_records_from, read_progress
from tierd.tools.replay.writer import TRANSACTION_TIMEOUT_MS

_FOREIGN_TRANSACTION_WAIT_S = TRANSACTION_TIMEOUT_MS / 1000 + 30
"""Kafka aborts the transaction of a killed replay at its first check after the timeout."""
_BRIEF_WAIT_S = 1
"""How long a transaction may take to end before it counts as open."""

Namesakes = Callable[[ReplayKey], Iterable[ArchivedTopic]]
"""Returns the archived topics that have had the name of a replay's source."""


@dataclass(slots=True)
class _TargetState:
    """The log start and end offsets of a target, and the records that the progress topic has about it."""

    topic: TargetTopic
    starts: Mapping[int, int]
    ends: Mapping[int, int]
    records: list[ProgressRecord] = field(default_factory=list)
    contents: str | None = None
    """What makes the topic unsuitable for a new replay. It is determined only if the run does not resume."""

    def parse(self, *more: ProgressRecord) -> TargetHistory:
        """Return the history as if the records *more* were appended to the progress topic. Raises StartRefused."""
        topic = self.topic
        is_unwritten = not any(self.ends.values())
        history = parse_history([*self.records, *more], topic.name, topic.topic_id, is_unwritten=is_unwritten)
        history.start_offsets = self.starts
        history.end_offsets = self.ends
        return history


@dataclass(frozen=True, slots=True)
class HistoryLoader:
    """Decides for each target whether the run resumes, begins or restarts a replay. It writes nothing."""

    cluster: TargetCluster
    progress_topic: TargetTopic
    _: KW_ONLY
    append: bool
    restart: bool
    has_relative_time: bool
    is_fenced: bool
    """False if the run will not write. An open transaction may then be that of an earlier run, and is not awaited."""
    has_groups: bool
    at_least_once: bool
    warn: Callable[[str], None]

    def load(
        self, targets: Mapping[ReplayKey, TargetTopic], namesakes: Namesakes
    ) -> dict[ReplayKey, TargetHistory | StartRefused]:
        """Return each target's history, or why this run must not write to it.

        Raises StartRefused for an unusable progress topic, and TargetError.
        """
        states = self._read_states(targets)
        resumable = {key: self._find_resumable(key, state) for key, state in states.items()}
        resumed = {key: history for key, history in resumable.items() if history is not None}
        self._report_unknown_records(states, resumed)
        needs_empty_target = self.restart or not self.append
        if needs_empty_target:
            beginning = [state for key, state in states.items() if resumable[key] is None]
            self._inspect_contents([state for state in beginning if state.starts != state.ends])
        results: dict[ReplayKey, TargetHistory | StartRefused] = {}
        for key, state in states.items():
            history = resumable[key]
            try:
                if history is not None:
                    results[key] = self._resume(key, state, history)
                elif self.restart:
                    results[key] = self._restart(state)
                else:
                    results[key] = self._begin(key, state, namesakes)
            except StartRefused as error:
                results[key] = error
        return results

    def _read_states(self, targets: Mapping[ReplayKey, TargetTopic]) -> dict[ReplayKey, _TargetState]:
        """Read the progress topic, and then the offsets of the targets.

        A *planned* topic did not exist when this run checked. Another run may have created and filled it before it was
        fenced, so it is looked up again.
        """
        planned = (topic.name for topic in (*targets.values(), self.progress_topic) if topic.is_planned)
        created = self.cluster.find_topics(planned)
        targets = {key: created.get(topic.name, topic) for key, topic in targets.items()}
        progress_topic = created.get(self.progress_topic.name, self.progress_topic)

        records = self._read_progress(progress_topic, [key.target for key in targets])
        existing = [topic for topic in targets.values() if not topic.is_planned]
        starts = self.cluster.start_offsets(existing)
        ends = self.cluster.end_offsets(existing)
        return {
            key: _TargetState(topic, starts.get(topic.name, {}), ends.get(topic.name, {}), records.get(topic.name, []))
            for key, topic in targets.items()
        }

    def _read_progress(self, topic: TargetTopic, targets: list[str]) -> dict[str, list[ProgressRecord]]:
        check_progress_topic(topic)
        if topic.is_planned:
            return {}
        self._await_other_replays(topic)
        return read_progress(self.cluster, topic, targets)

    def _await_other_replays(self, topic: TargetTopic) -> None:
        """Wait for the transactions that are open in the progress topic now. Later ones hide nothing that matters."""
        ends = self.cluster.end_offsets([topic])
        is_open = bool(self.cluster.await_transactions([topic], ends, _BRIEF_WAIT_S))
        if not is_open:
            return
        if not self.is_fenced:
            self.warn(f"{topic.name} has an open transaction, so the progress may be out of date")
            return
        self.warn(f"waiting for the open transaction of another replay in {topic.name}")
        is_still_open = bool(self.cluster.await_transactions([topic], ends, _FOREIGN_TRANSACTION_WAIT_S))
        if is_still_open:
            raise StartRefused(f"an open transaction in {topic.name} hides the progress; retry after it ends")

    def _find_resumable(self, key: ReplayKey, state: _TargetState) -> TargetHistory | None:
        """Return the target's history if this run continues an earlier one, or else None."""
        try:
            history = state.parse()
        except StartRefused:
            return None  # `_begin` raises it again, but `_restart` discards the unusable checkpoints
        if self.restart:
            return history if rerun_checks.is_restart_resumable(key, history) else None
        return history if key in history.replays else None

    def _report_unknown_records(
        self, states: Mapping[ReplayKey, _TargetState], resumed: Mapping[ReplayKey, TargetHistory]
    ) -> None:
        """Set `has_unknown_records`. Warn of these records, and of those after which an earlier run has continued."""
        starts: dict[tuple[str, int], int] = {}
        for key, history in resumed.items():
            is_compared_later = history.replays[key].plain is not None and not self.at_least_once
            if not is_compared_later:
                unknown = rerun_checks.find_unknown_starts(history, states[key].ends)
                starts |= {(key.target, partition): start for partition, start in unknown.items()}
        resumed_states = {key.target: states[key] for key in resumed}
        found = self._find_with_records_from(resumed_states, starts)
        if found and not self.is_fenced:
            found -= self._find_advancing({name: resumed_states[name] for name in found})
        for key, history in resumed.items():
            history.has_unknown_records = key.target in found
        found_earlier = {key.target for key, history in resumed.items() if history.replays[key].after_unknown}
        if found or found_earlier:
            self.warn(rerun_checks.describe_unknown_records(found | found_earlier))

    def _find_with_records_from(
        self, states: Mapping[str, _TargetState], starts: Mapping[tuple[str, int], int]
    ) -> set[str]:
        if not starts:
            return set()
        topics = [states[name].topic for name in sorted({name for name, _ in starts})]
        try:
            return find_with_records_from(self.cluster, topics, starts)
        except TargetError as error:  # resuming must not need the permission to read the target
            # A single offset is assumed to be a commit marker.
            found = {name for (name, number), start in starts.items() if states[name].ends[number] > start + 1}
            if found:
                self.warn(f"{error}; assuming that the records after the last checkpoint are committed")
            return found

    def _find_advancing(self, states: Mapping[str, _TargetState]) -> set[str]:
        """Return and report the targets whose checkpoints have changed since *states* were read."""
        records = self._read_progress(self.progress_topic, list(states))
        advancing = {name for name, state in states.items() if records.get(name, state.records) != state.records}
        if advancing:
            self.warn(f"another run is writing to {list_some(sorted(advancing))}, so the progress is out of date")
        return advancing

    def _inspect_contents(self, states: list[_TargetState]) -> None:
        """Set `contents` for the targets that are not empty."""
        topics = [state.topic for state in states]
        ends = {state.topic.name: state.ends for state in states}
        with_open_transaction = self.cluster.await_transactions(topics, ends, _BRIEF_WAIT_S)
        with_records = find_nonempty(self.cluster, topics)
        for state in states:
            name = state.topic.name
            if name in with_records:
                state.contents = "has records"
            elif name in with_open_transaction and self.is_fenced:
                state.contents = "has an open transaction"
            elif name in with_open_transaction:
                self.warn(f"{name} has an open transaction, which needs --append unless a run of this replay left it")

    def _resume(self, key: ReplayKey, state: _TargetState, history: TargetHistory) -> TargetHistory:
        rerun_checks.check_not_truncated(key, history.replays[key], state.ends)
        if self.restart:
            self.warn(f"resuming the replay that an earlier --restart began in {key.target}")
        for warning in rerun_checks.deletion_warnings(key, history.replays[key], state.starts):
            self.warn(warning)
        return history

    def _begin(self, key: ReplayKey, state: _TargetState, namesakes: Namesakes) -> TargetHistory:
        history = state.parse()
        if self.has_relative_time:
            rerun_checks.check_relative_times(key, history.replays)
        if state.contents is not None:
            raise rerun_checks.explain_not_empty(key, history.replays, state.contents, namesakes(key))
        for warning in rerun_checks.overlap_warnings(key, history.replays):
            self.warn(warning)
        if not self.append:
            history.empty_ends = state.ends
        return history

    def _restart(self, state: _TargetState) -> TargetHistory:
        """Return the history that the target has once the restart record is stored. `planner.py` stores it."""
        name = state.topic.name
        if state.contents is not None:
            raise StartRefused(
                f"topic {name} {state.contents}, but --restart needs an empty one; delete the records of all its "
                "partitions (kafka-delete-records.sh), or omit --restart to resume an earlier replay"
            )
        if any(state.ends.values()) and not self.has_groups:
            self.warn(f"group offsets in {name} refer to deleted records; --groups replaces those of archived groups")
        record = encode_restart(name, state.topic.topic_id, state.ends)
        history = state.parse(record)
        history.restart_record = record
        history.empty_ends = state.ends
        return history
