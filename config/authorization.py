"""Settings for authorization (ACLs), client quotas and the audit log."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from tierd.base.session import Principal
from tierd.config.location_types import FilePath
from tierd.config.section import Section, Setting
from tierd.config.spelling import parse_list
from tierd.config.value_types import SECONDS, Boolean, Number


@dataclass(frozen=True, slots=True)
class Principals:
    """The type of a list of principals, written as `User:alice;User:bob` or as a TOML list."""

    @property
    def allowed(self) -> str:
        return "list of TYPE:NAME, separated by semicolons"

    def read(self, raw: object) -> tuple[Principal, ...]:
        return tuple(map(Principal.parse, parse_list(raw, separator=";")))

    def show(self, value: object) -> str:
        return ";".join(map(str, value)) if isinstance(value, tuple) else str(value)


class AccessSettings(Section):
    authorizer: Annotated[
        bool | None,
        Setting(
            "authorizer.enable",
            Boolean(),
            "Enforce ACLs (see kafka-acls). If false, every client may perform every operation. Not set: like false, "
            "but the listeners stay closed if there are ACLs or super.users.",
        ),
    ] = None
    super_users: Annotated[
        tuple[Principal, ...],
        Setting("super.users", Principals(), "Principals that bypass all ACLs, such as User:admin."),
    ] = ()
    allow_without_acl: Annotated[
        bool,
        Setting(
            "allow.everyone.if.no.acl.found", Boolean(), "Allow all clients to access a resource that has no ACLs."
        ),
    ] = False
    quota_windows: Annotated[
        int, Setting("quota.window.num", Number(1, 1000), "Number of windows over which client quotas are measured.")
    ] = 11
    quota_window_s: Annotated[
        int, Setting("quota.window.size.seconds", Number(1, 3600, SECONDS), "Length of each quota window.")
    ] = 1
    audit_file: Annotated[
        Path | None,
        Setting(
            "tierd.audit.file",
            FilePath(),
            "File for the JSON audit log of administrative operations and denied requests. Reopened after log "
            "rotation.",
        ),
    ] = None
    audit_log: Annotated[
        bool, Setting("tierd.audit.log", Boolean(), "Write audit events to the daemon's log on stderr.")
    ] = False
