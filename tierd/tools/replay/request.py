"""What a run of `tierd replay` is asked to do, and its result for each topic."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from tierd.archive.records.events import MissingRecords
from tierd.archive.records.not_covered import NotCovered
from tierd.archive.records.selection import Selection
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.remote.status.unverified import UnverifiedRange
from tierd.tools.replay.group_offsets import GroupOutcome, GroupResult
from tierd.tools.replay.target_policy import TargetTopic
from tierd.tools.replay.target_settings import SettingsScope
from tierd.tools.restore.access_policy import AccessPlan
from tierd.tools.restore.topic_settings import SkippedSetting


def is_filtered(selection: Selection) -> bool:
    """Return whether *selection* leaves out records other than those after a time, so that no cut applies to it."""
    return replace(selection, until_ms=None) != Selection()


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayRequest:
    """The options that apply to all topics."""

    selection: Selection
    has_relative_time: bool
    progress_topic: str
    append: bool
    restart: bool
    at_least_once: bool
    skip_missing: bool
    dry_run: bool
    records_per_s: float | None
    bytes_per_s: int | None
    groups: tuple[str, ...] | None
    """The groups whose offsets to translate. Empty for all."""
    overwrite_offsets: bool
    replicas: int | None
    """The replication factor of new topics. None for the archived one."""
    acls: bool
    live_only: bool


@dataclass(slots=True)
class ReplayResult:
    """What a run has done with one topic. It begins with only the names of the source and the target."""

    topic: str
    target: str
    error: TierdError | None = None
    """Why the topic was refused, or has failed."""
    transactional_id: str | None = None
    created: TargetTopic | None = None
    is_restarted: bool = False
    not_applied: Sequence[SkippedSetting] = ()
    postponed: Sequence[SettingsScope] = ()
    """The values of `--apply-settings` that would change the target."""
    replicas: int | None = None
    archived_replicas: int | None = None
    earlier_records: int = 0
    records: int = 0
    size_bytes: int = 0
    undecodable: int = 0
    """The keys and values that the filters of this run needed and could not decode."""
    unevaluated: int = 0
    earlier_unevaluated: int = 0
    altered: Counter[str] = field(default_factory=Counter)
    missing: list[MissingRecords] = field(default_factory=list)
    """Like `altered`, this includes earlier runs."""
    skipped_earlier: Sequence[MissingRecords] = ()
    """The part of `missing` that earlier runs have left out permanently."""
    purge_losses: Sequence[MissingRecords] = ()
    """The part of `missing` that was purged although a group needs it. It stops no partition."""
    groups: list[GroupResult] = field(default_factory=list)
    not_covered: Sequence[NotCovered] = ()
    has_failed_read: bool = False
    """Whether a note in `not_covered` says that the records are not the selected ones."""
    unverified: Sequence[UnverifiedRange] = ()
    final_marker: int | None = None
    """The offset of the transaction marker with which the target of a schema log ends."""

    @property
    def unaccepted(self) -> list[MissingRecords]:
        """The part of `missing` that makes the replay incomplete."""
        return [item for item in self.missing if not item.is_accepted]

    @property
    def is_complete(self) -> bool:
        return self.is_usable(skip_missing=False)

    def is_usable(self, *, skip_missing: bool) -> bool:
        """Whether the target has its group offsets and all records, or with *skip_missing* all readable ones."""
        lacks_records = bool(self.unaccepted) and not skip_missing
        failures = (GroupOutcome.ACTIVE, GroupOutcome.INCOMPLETE, GroupOutcome.FAILED)
        lacks_offsets = any(group.outcome in failures for group in self.groups)
        is_wrong = self.has_failed_read or self.earlier_unevaluated or self.undecodable
        return not (self.error or lacks_records or lacks_offsets or is_wrong)

    @contextmanager
    def catch(self) -> Iterator[None]:
        """Make an error this topic's own, so that the others continue. An outage of the bucket concerns them all."""
        try:
            yield
        except RemoteUnavailable:
            raise
        except TierdError as error:
            self.error = error.with_traceback(None)  # its frames would keep blocks of records


@dataclass(slots=True)
class AccessResult:
    """What `--acls` has added to the target, or would in a dry run."""

    plan: AccessPlan = field(default_factory=AccessPlan)
    acls: int = 0
    quotas: int = 0
    errors: list[str] = field(default_factory=list)
