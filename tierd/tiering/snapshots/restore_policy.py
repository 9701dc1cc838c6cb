"""Decides which archived group offsets, topic settings, ACLs and quotas a recovery applies. No I/O."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any, Final, NamedTuple

from tierd.base.clock import format_timestamp
from tierd.base.text import counted, list_some, printable, quote
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.config.topic_definitions import BY_NAME, TopicConfigError, check_overrides
from tierd.config.topic_names import MAX_CHARS
from tierd.config.topic_precedence import COMPACTED_INTERNAL_TOPICS
from tierd.config.value_types import LONG_MAX
from tierd.protocol.codes import Operation, PatternType, PermissionType, ResourceType
from tierd.remote.format.acl_quota_files import AclRow, QuotaRow
from tierd.remote.format.group_offsets import GroupFile, GroupOffset
from tierd.remote.format.kafka_snapshots import TABLE_NOUNS, KafkaAccessFile, KafkaTopicSettings, ReadState

# --- Decides which of Kafka's archived group offsets and topic settings a restore or recovery applies. Pure.
_POLICY = "cleanup.policy"
_RETENTION_LIMITS = ("retention.ms", "retention.bytes")
_KAFKA_DEFAULTS = {
    _POLICY: "delete",
    "compression.type": "producer",
    "delete.retention.ms": "86400000",
    "max.compaction.lag.ms": str(LONG_MAX),
    "max.message.bytes": "1048588",
    "message.timestamp.after.max.ms": "3600000",
    "message.timestamp.before.max.ms": str(LONG_MAX),
    "message.timestamp.type": "CreateTime",
    "min.compaction.lag.ms": "0",
    "min.insync.replicas": "1",
}
"""Kafka 4's built-in values of the broker defaults on which applications depend. The others tune the old brokers."""


def merge_group_files(own: GroupFile | None, kafka: GroupFile | None, until_ms: int | None = None) -> GroupFile | None:
    """Combine tierd's own group offsets with those archived from Kafka.

    tierd writes group files only after it has taken the topics over, so its version of a group wins. The exception is
    a restore to a time *until_ms* before *own* was taken. The result has the time of the file that wins.
    """
    if own is None or kafka is None:
        return own or kafka
    winner, other = (kafka, own) if until_ms is not None and until_ms < own.taken_ms else (own, kafka)
    known = {group.group for group in winner.groups}
    groups = [*winner.groups, *(group for group in other.groups if group.group not in known)]
    groups.sort(key=lambda group: group.group)
    return GroupFile(winner.taken_ms, tuple(groups), requested_ms=winner.requested_ms)


@dataclass(frozen=True, slots=True)
class SettingsSplit:
    """A topic's Kafka settings, by what a restore does with them. All values are in Kafka's format."""

    applied: Mapping[str, str]
    """Valid for tierd and for a single Kafka broker."""
    retention: Mapping[str, str]
    """Valid too, but they would delete restored records. They are reported, and applied only on request."""
    unsupported: Mapping[str, str]
    """Reported and never applied. `explain_unsupported` gives the reason."""


def split_settings(settings: KafkaTopicSettings, topic_config: Mapping[str, str]) -> SettingsSplit:
    """Classify a topic's overrides and the broker defaults that matter for it.

    *topic_config* is the `config` of the topic file. Compaction counts as retention unless that shows that the topic
    was archived as a compacted one, because it would otherwise remove records that were archived as plain history.
    An inherited value that equals Kafka's built-in default is omitted, because as an override it would hide later
    changes of the cluster's default. Retention limits are kept, because a restored topic has none otherwise.
    """
    inherited = {
        name: text
        for name, text in settings.inherited.items()
        if name in _RETENTION_LIMITS or text != _KAFKA_DEFAULTS.get(name, text)
    }
    was_compacted = CleanupPolicy.of(topic_config).is_compacted
    applied, retention, unsupported = dict[str, str](), dict[str, str](), dict[str, str]()
    for name, text in sorted({**inherited, **(settings.overrides or {})}.items()):
        if explain_unsupported(name, text) is not None:
            unsupported[name] = text
        elif name in _RETENTION_LIMITS or (
            name == _POLICY and CleanupPolicy.parse(text).is_compacted and not was_compacted
        ):
            retention |= check_overrides({name: text})
        else:
            applied |= check_overrides({name: text})
    return SettingsSplit(applied, retention, unsupported)


def explain_unsupported(name: str, text: str) -> str | None:
    """Return why a Kafka topic setting cannot be restored, or None if it can."""
    if name.startswith(("remote.", "local.retention.")):
        return "it configures Kafka's tiered storage"
    if name.endswith(".throttled.replicas"):
        return "it names brokers of the old cluster"
    if name == "min.insync.replicas" and text != "1":
        return "a single broker would reject writes with acks=all"
    if name not in BY_NAME or name.startswith("tierd."):
        return "Kafka 4 has no such setting"
    try:
        check_overrides({name: text})
    except TopicConfigError:
        return "Kafka 4 does not accept this value"
    return None


# --- Fits a group's committed offset to a recovered log, for restore, replay and `serve --recover`. Pure.
# An offset outside the log would let `auto.offset.reset` skip records. So would one above a truncation, as by an
# unclean election, that replaced what the group had read. Two leader epochs can show a truncation, if a later epoch
# starts below the offset:
#
# - `log_epoch`, in which tierd first saw the log reach the offset, proves it. The offset is lowered.
# - `leader_epoch`, which the client committed, only suggests it, because some clients commit the same epoch for years.
#   Lowering their offsets would repeat those years, so the offset is kept and reported as *unverified*.
_MAX_LISTED = 20


class LoweredReason(StrEnum):
    """Why a committed offset cannot be kept. The values appear in JSON output."""

    TRUNCATED = "truncated"
    LOG_END = "log_end"
    LATER_COMMIT = "later_commit"


@dataclass(frozen=True, slots=True, order=True)
class LoweredOffset:
    """A committed offset that cannot be kept. Field names are JSON keys."""

    group: str
    topic: str
    partition: int
    committed: int
    offset: int
    reason: LoweredReason

    def __str__(self) -> str:
        why = "the log ends there"
        if self.reason is LoweredReason.TRUNCATED:
            why = "the log was truncated there after the commit, and the records that follow are new"
        elif self.reason is LoweredReason.LATER_COMMIT:
            why = "the archive has no offset that the group committed before the selected time"
        return f"{_name_offset(self)} is lowered from {self.committed} to {self.offset}, because {why}"


@dataclass(frozen=True, slots=True)
class UnverifiedCommit:
    """A recovered offset that may be above a truncation. Field names are JSON keys."""

    group: str
    topic: str
    partition: int
    offset: int
    epoch_end: int
    """Where the committed leader epoch ends in the recovered log."""

    def __str__(self) -> str:
        return (
            f"{_name_offset(self)} is {self.offset}, but its leader epoch ends at {self.epoch_end}. If the source's "
            "log was truncated there, as by an unclean election, move the group back, or it skips the records between "
            "these offsets. Otherwise, its client has only committed an outdated epoch"
        )


def _name_offset(item: LoweredOffset | UnverifiedCommit) -> str:
    return f"group {printable(item.group)}: the offset of {printable(item.topic, MAX_CHARS)}-{item.partition}"


class ClampedOffset(NamedTuple):
    entry: GroupOffset
    """What to commit for the group."""
    lowered: LoweredOffset | None
    unverified: UnverifiedCommit | None


def clamp_offset(
    group: str, committed: GroupOffset, start: int, end: int, epoch_starts: Mapping[int, int], cut_ms: int | None = None
) -> ClampedOffset:
    """Move *committed* into the log [start, end), given the first offset of each of its leader epochs.

    An offset that was committed after *cut_ms* becomes *start*. With that offset, the group would skip input whose
    output the cut has removed, and without any, `auto.offset.reset` could skip it too.
    """

    def find_end(epoch: int | None) -> int:
        later = (first for other, first in epoch_starts.items() if epoch is not None and other > epoch)
        return min(later, default=committed.offset)

    offset = max(start, min(committed.offset, end, find_end(committed.log_epoch)))
    # Consumers ignore metadata with a leader epoch below the committed one, and go back to the end of a stale one.
    epoch = committed.leader_epoch
    epoch_end = find_end(epoch)
    keeps_epoch = offset == committed.offset <= epoch_end and epoch in epoch_starts
    entry = replace(committed, offset=offset, leader_epoch=epoch if keeps_epoch else None, log_epoch=None)
    reason = LoweredReason.LOG_END if offset == end else LoweredReason.TRUNCATED
    if cut_ms is not None and committed.commit_ms > cut_ms and offset > start:
        entry = replace(entry, offset=start, leader_epoch=None, metadata="")
        reason = LoweredReason.LATER_COMMIT

    lowered = unverified = None
    if entry.offset < committed.offset:
        lowered = LoweredOffset(group, entry.topic, entry.partition, committed.offset, entry.offset, reason)
    if entry.offset > max(start, epoch_end):
        unverified = UnverifiedCommit(group, entry.topic, entry.partition, entry.offset, max(start, epoch_end))
    return ClampedOffset(entry, lowered, unverified)


def describe_lowered(lowered: Sequence[LoweredOffset]) -> Iterator[str]:
    """Yield a bounded number of lines, truncations first."""
    yield from map(str, sorted(lowered, key=lambda item: item.reason is LoweredReason.LOG_END)[:_MAX_LISTED])
    if more := len(lowered[_MAX_LISTED:]):
        yield f"{counted(more, 'more offset is', 'more offsets are')} lowered; --json lists all"


def describe_unverified_commits(unverified: Sequence[UnverifiedCommit]) -> Iterator[str]:
    """Yield a bounded number of warnings."""
    yield from (f"WARNING: {item}" for item in unverified[:_MAX_LISTED])
    if more := len(unverified[_MAX_LISTED:]):
        yield f"WARNING: {counted(more, 'more offset')} may be above a truncation; --json lists all"


# --- Decides which archived ACLs and quotas a recovery applies, so that it never grants more than the source did. Pure.
_RESOURCE_TYPES: Final = frozenset(ResourceType) - {ResourceType.UNKNOWN, ResourceType.ANY}
_OPERATIONS: Final = frozenset(Operation) - {Operation.UNKNOWN, Operation.ANY}
_CLUSTER_WIDE_OPERATIONS: Final = (
    Operation.ALL,
    Operation.DELETE,
    Operation.ALTER,
    Operation.CLUSTER_ACTION,
    Operation.ALTER_CONFIGS,
)
"""On the cluster, each gives control of every topic."""

_USER: Final = "User:"
_MAX_LISTED_USERS: Final = 50


class Acl(NamedTuple):
    """An `AclRow` with field names."""

    resource_type: int
    pattern_type: int
    name: str
    principal: str
    host: str
    operation: int
    permission: int

    @property
    def is_known(self) -> bool:
        return (
            self.resource_type in _RESOURCE_TYPES
            and self.pattern_type in (PatternType.LITERAL, PatternType.PREFIXED)
            and self.operation in _OPERATIONS
            and self.permission in (PermissionType.DENY, PermissionType.ALLOW)
        )

    def covers(self, resource_type: int, name: str) -> bool:
        if self.resource_type == ResourceType.CLUSTER:
            return (
                resource_type == ResourceType.TOPIC
                and self.permission == PermissionType.ALLOW
                and self.operation in _CLUSTER_WIDE_OPERATIONS
            )
        matches = name.startswith(self.name) if self.pattern_type == PatternType.PREFIXED else self.name in ("*", name)
        return matches and self.resource_type == resource_type

    def describe(self) -> str:
        resource = f"the prefix '{self.name}'" if self.pattern_type == PatternType.PREFIXED else f"'{self.name}'"
        if self.resource_type == ResourceType.CLUSTER:
            resource = "the cluster"
        return printable(f"the ACL for {self.principal} on {resource}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchivedAccess:
    file: KafkaAccessFile | None = None
    """None if the archive has none, or if there is an `error`."""
    error: str | None = None
    """Why the newest file is unreadable."""
    unnamed_users: int = 0
    """Own mode backs up only the number of its users."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessTarget:
    """What a recovery knows about its target. The defaults describe a new cluster."""

    renamed_topics: Collection[str] = ()
    """The archived topics that are recovered under another name."""
    other_topics: Collection[str] = ()
    """The target's topics that are not from this archive, or that have other records too."""
    other_groups: Collection[str] = ()
    """The target's groups that are not from this archive."""
    acls: Collection[AclRow] = ()
    """Those that the target already has."""
    users: Collection[str] = ()
    """Those that already have a password there."""
    has_authorizer: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessPlan:
    """Apply it after the records and offsets: `quotas`, then `deny`, then `allow` only if every DENY was created.

    The quotas come first because an ACL may take away the caller's permission to set them.
    """

    refusals: tuple[str, ...] = ()
    """Why nothing may be applied. If there is one, all other fields are empty."""
    quotas: tuple[QuotaRow, ...] = ()
    deny: tuple[Acl, ...] = ()
    allow: tuple[Acl, ...] = ()
    users: tuple[str, ...] = ()
    """The SCRAM users that need a password."""
    mechanisms: tuple[str, ...] = ()
    """Those of their old passwords."""
    other_principals: tuple[str, ...] = ()
    """The users that ACLs allow something, and that are not known to have had a SCRAM password."""
    warnings: tuple[str, ...] = ()

    def describe_logins(self) -> Iterator[str]:
        if self.users:
            subject = counted(len(self.users), "user needs", "users need")
            yield f"{subject} a password, because passwords are not archived: {_list_users(self.users)}"
        if self.other_principals:
            subject = counted(len(self.other_principals), "user")
            yield f"the ACLs name {subject} whose login is not archived: {_list_users(self.other_principals)}"


def plan_access(archived: ArchivedAccess, target: AccessTarget) -> AccessPlan:
    """Plan `--acls`. All ACLs are applied or none, whichever topics are selected, because a part may lack a DENY."""
    file = archived.file
    if file is None:
        return AccessPlan(refusals=(_describe_missing(archived),))
    acls = [Acl(*row) for row in file.acls.rows]
    # An ACL on the cluster can end the caller's own permission to create ACLs, so those come last.
    new = sorted(set(acls).difference(target.acls), key=lambda acl: (acl.resource_type == ResourceType.CLUSTER, acl))
    deny = tuple(acl for acl in new if acl.permission == PermissionType.DENY)
    allow = tuple(acl for acl in new if acl.permission == PermissionType.ALLOW)
    if refusals := (*_check_source(file, acls), *_check_target(target, acls, allow)):
        return AccessPlan(refusals=refusals)
    users = _name_users(file)
    allowed = {acl.principal for acl in acls if acl.permission == PermissionType.ALLOW}
    principals = {name.removeprefix(_USER) for name in allowed if name.startswith(_USER)} - {"*", "ANONYMOUS"}
    warnings = [*_describe_unread(file), *_describe_reach(deny, target, "restricts")]
    if file.acls.state is ReadState.NO_AUTHORIZER:
        warnings.append(f"no ACLs are applied, because {file.acls.state.explanation}")
    if archived.unnamed_users:
        warnings.append(f"{counted(archived.unnamed_users, 'user')} had a password; own mode does not back up names")
    return AccessPlan(
        quotas=file.quotas.rows,
        deny=deny,
        allow=allow,
        users=tuple(sorted(users.difference(target.users))),
        mechanisms=tuple(sorted({mechanism for name, mechanism in file.users.rows if name not in target.users})),
        other_principals=tuple(sorted(principals.difference(users, target.users))),
        warnings=tuple(warnings),
    )


def advise_on_renamed(names: Collection[str], *, offers_live_only: bool) -> str:
    """Return how to leave out the renamed topics *names*, so that `--acls` is accepted."""
    exclusion = f"--exclude-topic {quote(','.join(names))}"
    if offers_live_only:
        return f"use --live-only, which recovers only the topics that existed at the cut, or {exclusion}"
    return f"add {exclusion}"


def _check_source(file: KafkaAccessFile, acls: Sequence[Acl]) -> Iterator[str]:
    """Requests fail while a cluster is being lost, so ACLs that are stale for that reason only get a warning."""
    table = file.acls
    if table.read_ms is None:
        yield f"the source's ACLs were never archived, because {table.state.explanation}"
    elif table.is_stale and table.state is not ReadState.FAILED:
        yield (
            "the archived ACLs may include revoked ones: they were not updated after "
            f"{format_timestamp(table.read_ms)}, because {table.state.explanation}"
        )
    if unknown := [acl for acl in acls if not acl.is_known]:
        yield f"{unknown[0].describe()} has a type that this release does not know, so its effect cannot be checked"


def _check_target(target: AccessTarget, acls: Sequence[Acl], allow: Sequence[Acl]) -> Iterator[str]:
    if target.renamed_topics:
        names = list_some(sorted(map(printable, target.renamed_topics)))
        yield f"ACLs refer to topics by name, so they would not protect those that are renamed: {names}"
    if acls and not target.has_authorizer:
        yield "the target has no authorizer; set authorizer.class.name on its brokers and controllers"
    yield from _describe_reach(allow, target, "would open")


def _describe_reach(acls: Sequence[Acl], target: AccessTarget, verb: str) -> Iterator[str]:
    """Name the first of *acls* that covers other topics of the target, and the first that covers other groups."""
    topics = set(target.other_topics) - COMPACTED_INTERNAL_TOPICS
    for resource_type, plural, names in (
        (ResourceType.TOPIC, "topics", topics),
        (ResourceType.GROUP, "groups", target.other_groups),
    ):
        for acl in acls:
            if covered := sorted(printable(name) for name in names if acl.covers(resource_type, name)):
                yield f"{acl.describe()} {verb} {plural} of the target that are not recovered: {list_some(covered)}"
                break


def summarize_access(archived: ArchivedAccess, remedy: str = "--acls applies the ACLs and quotas") -> list[str]:
    """Return what a recovery without `--acls` says. That is nothing for a source without ACLs, quotas and users."""
    file = archived.file
    if file is None:
        return [] if archived.error is None else [_describe_missing(archived)]
    counts = {"acls": len(file.acls.rows), "quotas": len(file.quotas.rows)}
    counts["users"] = len(_name_users(file)) + archived.unnamed_users
    contents = ", ".join(counted(count, TABLE_NOUNS[name]) for name, count in counts.items() if count)
    summary = [f"archived but not applied: {contents} (as of {format_timestamp(file.taken_ms)}); {remedy}"]
    return [*(summary if contents else ()), *_describe_unread(file)]


def to_access_json(
    archived: ArchivedAccess, plan: AccessPlan, *, is_applied: bool, acls: int, quotas: int
) -> dict[str, Any]:
    """Return the `access` object of `--json`. *acls* and *quotas* count what the command adds, or would add."""
    return {
        "archived": _to_tables_json(archived),
        "applied": is_applied,
        "acls": acls,
        "quotas": quotas,
        "users_without_password": plan.users,
        "other_principals": plan.other_principals,
    }


def _to_tables_json(archived: ArchivedAccess) -> dict[str, Any] | None:
    """Return the archive's rows, with their state and time."""
    if archived.file is None:
        return None
    return {
        name: {"state": table.state.value, "read_ms": table.read_ms, "rows": list(map(list, table.rows))}
        for name, table in archived.file.tables.items()
    }


def _describe_missing(archived: ArchivedAccess) -> str:
    if archived.error is None:
        return "the archive has no ACLs or quotas"
    return f"cannot read the archived ACLs and quotas: {printable(archived.error)}"


def _describe_unread(file: KafkaAccessFile) -> Iterator[str]:
    for name, table in file.unread_tables.items():
        when = "" if table.read_ms is None else f" after {format_timestamp(table.read_ms)}"
        yield f"the source's {TABLE_NOUNS[name]}s were not archived{when}, because {table.state.explanation}"


def _name_users(file: KafkaAccessFile) -> set[str]:
    return {name for name, _ in file.users.rows}


def _list_users(names: Sequence[str]) -> str:
    return list_some(list(map(printable, names)), _MAX_LISTED_USERS)
