"""Reads what earlier runs of `tierd replay` have written, and checks that this run may write. Blocking."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field

from tierd.base.errors import StartRefused
from tierd.remote.status.views import ArchivedTopic
from tierd.tools.replay import rerun_checks
from tierd.tools.replay.progress import ProgressRecord, ReplayKey, TargetHistory, encode_restart, parse_history
from tierd.tools.replay.target_cluster import TargetCluster
from tierd.tools.replay.target_policy import TargetTopic, check_progress_topic
from tierd.tools.replay.target_records import find_nonempty, read_progress
from tierd.tools.replay.writer import TRANSACTION_TIMEOUT_MS

_FOREIGN_TRANSACTION_WAIT_S = TRANSACTION_TIMEOUT_MS / 1000 + 30
"""Kafka aborts the transaction of a killed replay at its first check after the timeout."""

Namesakes = Callable[[ReplayKey], Iterable[ArchivedTopic]]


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
        topic, is_unwritten = self.topic, not any(self.ends.values())
        history = parse_history([*self.records, *more], topic.name, topic.topic_id, is_unwritten=is_unwritten)
        history.start_offsets = self.starts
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
    warn: Callable[[str], None]

    def load(
        self, targets: Mapping[ReplayKey, TargetTopic], namesakes: Namesakes
    ) -> dict[ReplayKey, TargetHistory | StartRefused]:
        """Return each target's history, or why this run must not write to it.

        Raises StartRefused for an unusable progress topic, and TargetError.
        """
        # Another run may have created and filled a planned topic before it was fenced.
        planned = (topic.name for topic in (*targets.values(), self.progress_topic) if topic.is_planned)
        created = self.cluster.find_topics(planned)
        targets = {key: created.get(topic.name, topic) for key, topic in targets.items()}
        existing = [topic for topic in targets.values() if not topic.is_planned]
        progress_topic = created.get(self.progress_topic.name, self.progress_topic)
        records = self._read_progress(progress_topic, [key.target for key in targets])
        starts, ends = self.cluster.start_offsets(existing), self.cluster.end_offsets(existing)
        states = {
            key: _TargetState(topic, starts.get(topic.name, {}), ends.get(topic.name, {}), records.get(topic.name, []))
            for key, topic in targets.items()
        }
        resumed = {key: self._find_resumed(key, state) for key, state in states.items()}
        if self.restart or not self.append:
            self._inspect([state for key, state in states.items() if not resumed[key] and state.starts != state.ends])
        results: dict[ReplayKey, TargetHistory | StartRefused] = {}
        for key, state in states.items():
            try:
                history = resumed[key]
                results[key] = self._resume(key, state, history) if history else self._begin(key, state, namesakes)
            except StartRefused as error:
                results[key] = error
        return results

    def _read_progress(self, topic: TargetTopic, targets: list[str]) -> dict[str, list[ProgressRecord]]:
        """An open transaction of another replay can hide later checkpoints of this one, so wait for it to end."""
        cluster = self.cluster
        check_progress_topic(topic)
        if topic.is_planned:
            return {}
        ends = cluster.end_offsets([topic])
        if cluster.await_transactions([topic], ends, 1):
            if not self.is_fenced:
                self.warn(f"{topic.name} has an open transaction, so the progress may be out of date")
            else:
                self.warn(f"waiting for the open transaction of another replay in {topic.name}")
                if cluster.await_transactions([topic], ends, _FOREIGN_TRANSACTION_WAIT_S):
                    raise StartRefused(f"an open transaction in {topic.name} hides the progress; retry after it ends")
        return read_progress(cluster, topic, targets)

    def _find_resumed(self, key: ReplayKey, state: _TargetState) -> TargetHistory | None:
        with suppress(StartRefused):  # `_begin` raises it again, unless a restart discards the unusable checkpoints
            history = state.parse()
            if rerun_checks.is_restart_resumable(key, history) if self.restart else key in history.replays:
                return history
        return None

    def _inspect(self, states: list[_TargetState]) -> None:
        """Aborted records do not count: a run that was killed before its first commit leaves them."""
        topics = [state.topic for state in states]
        unstable = self.cluster.await_transactions(topics, {state.topic.name: state.ends for state in states}, 1)
        nonempty = find_nonempty(self.cluster, topics)
        for state in states:
            if (name := state.topic.name) in nonempty:
                state.contents = "has records"
            elif name in unstable and not self.is_fenced:
                self.warn(f"{name} has an open transaction, which needs --append unless a run of this replay left it")
            elif name in unstable:
                state.contents = "has an open transaction"

    def _resume(self, key: ReplayKey, state: _TargetState, history: TargetHistory) -> TargetHistory:
        rerun_checks.check_not_truncated(key, history.replays[key], state.ends)
        if self.restart:
            self.warn(f"resuming the replay that an earlier --restart began in {key.target}")
        for warning in rerun_checks.deletion_warnings(key, history.replays[key], state.starts):
            self.warn(warning)
        return history

    def _begin(self, key: ReplayKey, state: _TargetState, namesakes: Namesakes) -> TargetHistory:
        if self.restart:
            return self._restart(state)
        history = state.parse()
        if self.has_relative_time:
            rerun_checks.check_relative_times(key, history.replays)
        if state.contents is not None:
            raise rerun_checks.explain_not_empty(key, history.replays, state.contents, namesakes(key))
        for warning in rerun_checks.overlap_warnings(key, history.replays):
            self.warn(warning)
        return history

    def _restart(self, state: _TargetState) -> TargetHistory:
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
        return history
