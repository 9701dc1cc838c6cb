"""What a restore does with the archived ACLs, quotas and user names."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tierd.base.errors import StartRefused
from tierd.base.text import counted
from tierd.cli.commands.restore.kafka_bootstrap import read_formatted
from tierd.tools.restore.access_policy import (
    AccessPlan,
    AccessTarget,
    ArchivedAccess,
    plan_access,
    summarize_access,
    to_access_json,
)
from tierd.tools.restore.journal import RestoreRequest
from tierd.tools.restore.plan import RestorePlan

_ENFORCEMENT = (
    "Kafka enforces the ACLs only if server.properties sets authorizer.class.name; "
    "also set super.users as in the source, because broker settings are not archived"
)


@dataclass(frozen=True, slots=True)
class RestoredAccess:
    archived: ArchivedAccess
    plan: AccessPlan | None
    """None without --acls."""

    def document(self, *, dry_run: bool) -> dict[str, Any]:
        plan = self.plan or AccessPlan()
        return {
            "archived": to_access_json(self.archived),
            "applied": self.plan is not None and not dry_run,
            "acls": len(plan.deny) + len(plan.allow),
            "quotas": len(plan.quotas),
            "users_without_password": plan.users,
            "other_principals": plan.other_principals,
        }

    def lines(self, *, dry_run: bool) -> Iterator[str]:
        if (plan := self.plan) is None:
            yield from summarize_access(self.archived, "a restore with --kafka --acls applies the ACLs and quotas")
            return
        acls = len(plan.deny) + len(plan.allow)
        verb = "would be applied" if dry_run else "applied"
        yield f"{verb}: {counted(acls, 'ACL')} and {counted(len(plan.quotas), 'quota')}"
        if acls:
            yield _ENFORCEMENT
        yield from (f"WARNING: {warning}" for warning in plan.warnings)
        yield from plan.describe_logins()


def choose_access(archived: ArchivedAccess, plan: RestorePlan, request: RestoreRequest, to: Path) -> RestoredAccess:
    """Raise StartRefused if --acls could grant more than the source did."""
    if not request.acls:
        return RestoredAccess(archived, None)
    renamed = [item.topic.name for item in plan.topics if item.topic.name != item.topic.original_name]
    access = plan_access(archived, AccessTarget(renamed_topics=renamed, users=read_formatted(to).users))
    if access.refusals:
        remedy = "omit those topics with --exclude-topic, or omit --acls" if renamed else "omit it"
        raise StartRefused(f"--acls is refused: {'; '.join(access.refusals)}; {remedy}")
    return RestoredAccess(archived, access)
