"""Decides which archived ACLs and quotas a recovery applies, so that it never grants more than the source did. Pure."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from tierd.base.clock import format_timestamp
from tierd.base.shell_command import quote
from tierd.base.text import counted, list_some, printable
from tierd.config.topic_precedence import COMPACTED_INTERNAL_TOPICS
from tierd.remote.metadata.acl_quota_files import AclRow, QuotaRow
from tierd.remote.metadata.kafka_access import TABLE_NOUNS, KafkaAccessFile
from tierd.remote.metadata.kafka_read_state import ReadState
from tierd.wire.acl_codes import Operation, PatternType, PermissionType, ResourceType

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
