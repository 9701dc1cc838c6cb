"""Describes what a restore does with the archived ACLs, quotas and user names."""

from collections.abc import Iterator
from typing import Any

from tierd.base.text import counted
from tierd.tools.restore.access_policy import (
    AccessPlan,
    summarize_access,
    to_access_json,
)
from tierd.tools.restore.restored_access import RestoredAccess

_ENFORCEMENT = (
    "Kafka enforces the ACLs only if server.properties sets authorizer.class.name; "
    "also set super.users as in the source, because broker settings are not archived"
)


def access_document(access: RestoredAccess, *, dry_run: bool) -> dict[str, Any]:
    plan = access.plan or AccessPlan()
    is_applied = access.plan is not None and not dry_run
    acls = len(plan.deny) + len(plan.allow)
    return to_access_json(access.archived, plan, is_applied=is_applied, acls=acls, quotas=len(plan.quotas))


def describe_access(access: RestoredAccess, *, dry_run: bool) -> Iterator[str]:
    if (plan := access.plan) is None:
        yield from summarize_access(access.archived, "a restore with --kafka --acls applies the ACLs and quotas")
        return
    acls = len(plan.deny) + len(plan.allow)
    verb = "would be applied" if dry_run else "applied"
    yield f"{verb}: {counted(acls, 'ACL')} and {counted(len(plan.quotas), 'quota')}"
    if acls:
        yield _ENFORCEMENT
    yield from (f"WARNING: {warning}" for warning in plan.warnings)
    yield from plan.describe_logins()
