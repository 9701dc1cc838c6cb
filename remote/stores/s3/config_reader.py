"""Reads a bucket's lifecycle rules, versioning and Object Lock. A part that cannot be read is noted with its cause."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.remote.errors import AccessRefused, NotFound, PreconditionFailed, RequestRefused
from tierd.remote.features.bucket_config import READ_LOCK, READ_RULES, READ_VERSIONING, BucketConfig
from tierd.remote.features.not_checked import VersionsUnreadable, unreadable_rules, unreadable_setting
from tierd.remote.features.server import ServerKind
from tierd.remote.stores.s3.error_mapping import NOT_CONFIGURED
from tierd.remote.stores.s3.lifecycle_rules import find_unknown_beside_rules, parse_lifecycle_rules
from tierd.remote.stores.s3.responses import (
    describe_object_lock,
    find_unknown_settings,
    parse_unversioned_patterns,
    parse_versioning,
)

if TYPE_CHECKING:
    from tierd.remote.stores.s3.store import S3Store


@dataclass(frozen=True, slots=True, kw_only=True)
class _Part:
    """The outcome of the request for one part of the configuration."""

    response: Mapping[str, Any] = field(default_factory=dict)
    is_read: bool = False
    """The server has sent the part, or has said that it is not configured."""
    denied_permission: str | None = None
    failure: TierdError | None = None


def read_config(store: S3Store, *, tags_segments: bool) -> BucketConfig:
    """Raise AccessRefused if the credentials are not valid."""
    versioning = _read_part(store, store.client.get_bucket_versioning, READ_VERSIONING)
    lock = _read_part(store, store.client.get_object_lock_configuration, READ_LOCK)
    rules = _read_part(store, store.client.get_bucket_lifecycle_configuration, READ_RULES)
    state = parse_versioning(versioning.response) if versioning.is_read else None

    unknown_settings = list(find_unknown_settings(versioning.response, lock.response))
    if versioning.failure is not None:
        unknown_settings.append(unreadable_setting("the versioning configuration", versioning.failure))
    if lock.failure is not None and state != "":  # Object Lock requires versioning
        unknown_settings.append(unreadable_setting("the Object Lock configuration", lock.failure))

    return BucketConfig(
        versioning=state,
        lock=describe_object_lock(lock.response) if lock.is_read else None,
        rules=tuple(parse_lifecycle_rules(rules.response)) if rules.is_read else None,
        unread=tuple(part.denied_permission for part in (versioning, lock, rules) if part.denied_permission),
        expires_uploads=store.server_kind is ServerKind.MINIO,
        tags_segments=tags_segments,
        server=store.server_kind,
        lists_versions=not _hides_versions(store, state),
        unversioned_patterns=parse_unversioned_patterns(versioning.response),
        rules_failure=None if rules.failure is None else unreadable_rules(rules.failure),
        unknown_beside_rules=tuple(find_unknown_beside_rules(rules.response)),
        unknown_settings=tuple(unknown_settings),
    )


def _read_part(store: S3Store, method: Callable[..., Any], permission: str) -> _Part:
    try:
        return _Part(response=store.retried("the bucket", method), is_read=True)
    except AccessRefused as error:
        if not error.denied:
            raise
        return _Part(denied_permission=permission)
    except (RemoteUnavailable, NotFound, PreconditionFailed) as error:
        return _Part(failure=error)  # some servers answer 500 to an operation that they do not implement
    except RequestRefused as error:
        return _Part(is_read=error.code in NOT_CONFIGURED)


def _hides_versions(store: S3Store, versioning: str | None) -> bool:
    """Return whether the bucket may have versions that tierd cannot read, judging by the first page of a listing."""
    if versioning == "":
        return False
    if store.server_kind is ServerKind.GOOGLE:  # the listing of an empty bucket need not show its format
        return True
    try:
        next(store.list_version_pages("", {}))
    except VersionsUnreadable as error:
        return error.may_hide_versions(is_versioned=versioning is not None)
    except TierdError:  # whatever needs the listing reports a denial or an outage
        return False
    return False
