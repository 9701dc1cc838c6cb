"""Chooses the archived ACLs and quotas that a restore applies."""

from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import StartRefused
from tierd.tools.restore.access_policy import (
    AccessPlan,
    AccessTarget,
    ArchivedAccess,
    advise_on_renamed,
    plan_access,
)
from tierd.tools.restore.formatted_directory import read_formatted
from tierd.tools.restore.journal import RestoreRequest
from tierd.tools.restore.plan import RestorePlan


@dataclass(frozen=True, slots=True)
class RestoredAccess:
    archived: ArchivedAccess
    plan: AccessPlan | None
    """None without --acls."""


def choose_access(archived: ArchivedAccess, plan: RestorePlan, request: RestoreRequest, to: Path) -> RestoredAccess:
    """Raise StartRefused if --acls could grant more than the source did."""
    if not request.acls:
        return RestoredAccess(archived, None)
    renamed = [item.topic.name for item in plan.topics if item.topic.name != item.topic.original_name]
    users = read_formatted(to).users
    access = plan_access(archived, AccessTarget(renamed_topics=renamed, users=users))
    if not access.refusals:
        return RestoredAccess(archived, access)
    remedy = "omit it"
    passes_without_renamed = not plan_access(archived, AccessTarget(users=users)).refusals
    if passes_without_renamed and len(renamed) < len(plan.topics):
        remedy = f"omit it, or {advise_on_renamed(renamed, offers_live_only=request.consistent)}"
    raise StartRefused(f"--acls is refused: {'; '.join(access.refusals)}; {remedy}")
