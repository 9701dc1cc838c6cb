"""`tierd replay --apply-settings`: gives the targets the settings that a recovery has postponed. Blocking."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from tierd.base.errors import StartRefused
from tierd.kafka_client.admin import describe_names
from tierd.tools.replay.planner import ReplayPlanner
from tierd.tools.replay.request import ReplayResult
from tierd.tools.replay.target_cluster import REFUSED_SETTINGS, TargetCluster
from tierd.tools.replay.target_settings import (
    SettingChanges,
    SettingsScope,
    SettingsSearch,
    find_not_applied,
    plan_changes,
)
from tierd.tools.replay.topic_replay import ReplayContext
from tierd.tools.restore.topic_settings import SkipKind, SkippedSetting


@dataclass(slots=True)
class TargetChange:
    """What a run changes in one target, or would in a dry run."""

    result: ReplayResult
    """Its `not_applied` has the archived settings that the target lacks afterwards."""
    changes: SettingChanges = field(default_factory=dict)


class SettingsApplier:
    """Call `check`, and then `apply` unless a result has an error. Both raise TargetError if the cluster is down."""

    def __init__(self, context: ReplayContext, planner: ReplayPlanner, scope: SettingsScope) -> None:
        self._context = context
        self._cluster = context.cluster
        self._planner = planner
        self._scope = scope
        self.targets: list[TargetChange] = []

    def check(self, results: list[ReplayResult]) -> None:
        """Plan and validate the changes. Raises StartRefused if none of the targets exists."""
        topics = self._planner.plan_sources(results, reads_records=False)
        existing = self._planner.existing
        absent = [topic.result.target for topic in topics if topic.result.target not in existing]
        if topics and len(absent) == len(topics):
            raise StartRefused(f"the target cluster lacks {describe_names('topic', absent)}; first replay the records")
        if absent:
            self._context.warn(f"the target cluster lacks {describe_names('topic', absent)}, so nothing is set there")
        for topic in topics:
            if (target := existing.get(topic.result.target)) is not None:
                topic.result.not_applied = find_not_applied(topic.settings, target)
                self.targets.append(TargetChange(topic.result, plan_changes(topic.settings, target, self._scope)))
        _drop_refused(self._cluster, self.targets)

    def apply(self) -> None:
        changes = {target.result.target: target.changes for target in self.targets if target.changes}
        errors = {} if self._context.request.dry_run else self._cluster.alter_settings(changes, validate_only=False)
        for target in self.targets:
            result = target.result
            if result.target in errors:
                result.error = self._cluster.explain(f"alter topic {result.target}", errors[result.target])
                target.changes = {}
            result.not_applied = [item for item in result.not_applied if item.name not in target.changes]


def _drop_refused(cluster: TargetCluster, targets: Sequence[TargetChange]) -> None:
    """As for a new topic, a setting that the cluster refuses is only named. Any other error is that of the topic."""
    by_name = {target.result.target: target for target in targets if target.changes}
    searches = {name: SettingsSearch(target.changes) for name, target in by_name.items()}
    while pending := {
        name: item for name, item in searches.items() if not (item.is_done or by_name[name].result.error)
    }:
        candidates = {name: search.candidate for name, search in pending.items() if search.candidate}
        errors = cluster.alter_settings(candidates, validate_only=True)
        for name, search in pending.items():
            error = errors.get(name)
            search.record(None if error is None else cluster.format_error(error))
            if error is not None and error.code() not in REFUSED_SETTINGS:
                by_name[name].result.error = cluster.explain(f"alter topic {name}", error)
    for name, search in searches.items():
        _record_refusals(by_name[name], search.refused)


def _record_refusals(target: TargetChange, refused: Mapping[str, str]) -> None:
    kept = [item for item in target.result.not_applied if item.name not in refused]
    named = [
        SkippedSetting(
            name, target.changes[name] or "the default", f"the cluster refuses it: {error}", SkipKind.REFUSED
        )
        for name, error in refused.items()
    ]
    target.result.not_applied = sorted([*kept, *named], key=lambda item: item.name)
    target.changes = {name: value for name, value in target.changes.items() if name not in refused}
