"""Imports the ACLs and quotas that were archived from Kafka into the registry of the daemon that replaces it."""

from collections.abc import Iterator

from tierd.base.errors import CorruptFile
from tierd.base.text import counted, list_some, printable
from tierd.broker.partitions.registry import Registry
from tierd.broker.quotas.entities import decode_entity, encode_entity, validate_entity, validate_value
from tierd.broker.security.acl_binding import AclBinding
from tierd.config.authorization import AccessSettings
from tierd.daemon.metadata_backups import MetadataBackupClient
from tierd.remote.metadata.acl_quota_files import QuotaRow
from tierd.tools.restore.access_policy import AccessPlan, AccessTarget, ArchivedAccess, plan_access
from tierd.wire.acl_codes import PermissionType


async def read_kafka_access(backups: MetadataBackupClient) -> ArchivedAccess:
    """Raise RemoteUnavailable."""
    try:
        return ArchivedAccess(file=await backups.newest_kafka_access())
    except CorruptFile as error:
        return ArchivedAccess(error=str(error))


def import_access(registry: Registry, archived: ArchivedAccess, settings: AccessSettings) -> list[str]:
    """Add the rows to those of the mirror's own listener, and return what the operator must know. Idempotent; blocking.

    Call this before the broker is built, which loads them. Raise DiskFull or OSError.
    """
    plan = plan_access(archived, AccessTarget(users={row[0] for row in registry.passwords()}))
    if plan.refusals:
        is_open = settings.authorizer and settings.allow_without_acl
        effect = "; topics without an ACL are open to every client" if is_open else ""
        return [f"Kafka's ACLs and quotas are not imported: {'; '.join(plan.refusals)}{effect}"]
    notes = [*_describe_enforcement(registry, plan, settings), *plan.warnings]
    quotas = [row for row in plan.quotas if _is_supported(row)]
    if others := [printable(f"{row[1]} of {row[0]}") for row in plan.quotas if not _is_supported(row)]:
        notes.append(f"tierd does not support these quotas of Kafka: {list_some(others)}")
    if acls := [*plan.deny, *plan.allow]:
        registry.change_acls(acls, ())
    if quotas:
        rows = [(encode_entity(decode_entity(entity)), key, value) for entity, key, value in quotas]
        registry.change_quotas(rows, ())
    if acls or quotas:
        notes.insert(0, f"imported {counted(len(acls), 'ACL')} and {counted(len(quotas), 'quota')} from Kafka")
    return [*notes, *(f"{line}; see `tierd users add`" for line in plan.describe_logins())]


def _is_supported(row: QuotaRow) -> bool:
    entity, key, value = row
    return validate_entity(decode_entity(entity)) is None and validate_value(key, value) is None


def _describe_enforcement(registry: Registry, plan: AccessPlan, settings: AccessSettings) -> Iterator[str]:
    """Yield the ways in which this broker allows more than Kafka's ACLs do."""
    if not (plan.allow or plan.deny):
        return
    if settings.authorizer and settings.allow_without_acl:
        yield "resources without an ACL are open to every client, because allow.everyone.if.no.acl.found is true"
    own = map(AclBinding.from_row, set(registry.acls()).difference(plan.allow))
    if grants := sorted(printable(str(acl)) for acl in own if acl.permission is PermissionType.ALLOW):
        yield f"the mirror's own ACLs, which Kafka did not have, still apply: {list_some(grants)}"
