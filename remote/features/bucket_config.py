"""Warnings about bucket configuration that endangers an archive: lifecycle rules, versioning and Object Lock.

tierd never changes this configuration. It reports the warnings at startup and in `tierd status`.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from tierd.config.s3 import FROZEN
from tierd.remote.backends import backend_of
from tierd.remote.store import ObjectStore


@dataclass(frozen=True, slots=True, kw_only=True)
class LifecycleRule:
    """The relevant parts of an enabled lifecycle rule."""

    name: str
    prefix: str
    tagged: bool
    """The rule applies only to tagged objects. tierd sets no tags."""
    expires: bool
    """The rule deletes current objects."""
    moves_to: tuple[str, ...]
    """The storage classes that the rule moves current objects to."""
    old_versions_go: bool
    """The rule expires noncurrent versions."""
    aborts_uploads: bool
    """The rule aborts incomplete multipart uploads."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BucketConfig:
    """The bucket's configuration. A field is None if the server does not support it or denies access (see `unread`)."""

    versioning: str | None = None
    """`Enabled`, `Suspended`, or "" if versioning was never enabled."""
    lock: str | None = None
    """A description of the default Object Lock retention, or "" if there is none."""
    rules: tuple[LifecycleRule, ...] | None = None
    unread: tuple[str, ...] = ()
    """The permissions that were missing to read the configuration."""
    expires_uploads: bool = False
    """The server removes abandoned multipart uploads without a lifecycle rule. MinIO does, and rejects such a rule."""


@runtime_checkable
class BucketConfigSource(Protocol):
    """A store that can read its bucket's configuration."""

    def facts(self) -> BucketConfig:
        """Read the bucket's configuration. Raise RemoteUnavailable if the request fails."""


def read_bucket_config(store: ObjectStore) -> BucketConfig | None:
    """Return the bucket's configuration, or None if the backend has none. Raise RemoteUnavailable."""
    store = backend_of(store)
    return store.facts() if isinstance(store, BucketConfigSource) else None


def bucket_warnings(facts: BucketConfig, prefix: str) -> list[str]:
    """Return all warnings for the archive under the key prefix *prefix*."""
    lines = [*lifecycle_warnings(facts, prefix), *_upload_warnings(facts, prefix), *_versioning_warnings(facts, prefix)]
    if facts.unread:
        lines.append(f"cannot check the bucket configuration without these permissions: {', '.join(facts.unread)}")
    return lines


def lifecycle_warnings(facts: BucketConfig, prefix: str) -> Iterator[str]:
    """Yield the warnings that also concern readers: lifecycle rules that delete objects or change their class."""
    for rule in facts.rules or ():
        if rule.tagged or not (rule.prefix.startswith(prefix) or prefix.startswith(rule.prefix)):
            continue
        name = f"lifecycle rule {rule.name!r} (prefix {rule.prefix!r})"
        if rule.expires:
            yield (f"{name} expires objects of this archive, so offsets will be lost; exclude {prefix!r} from the rule")
        frozen = [storage_class for storage_class in rule.moves_to if storage_class in FROZEN]
        if frozen:
            yield (
                f"{name} moves objects of this archive to {', '.join(frozen)}: they must be restored before they "
                "can be read"
            )
        elif rule.moves_to:
            yield f"{name} moves objects of this archive to {', '.join(rule.moves_to)}: reads of old data cost more"


def _upload_warnings(facts: BucketConfig, prefix: str) -> Iterator[str]:
    if facts.rules is None or facts.expires_uploads:
        return
    if not any(_covers(rule, prefix) and rule.aborts_uploads for rule in facts.rules):
        yield (
            "no lifecycle rule has AbortIncompleteMultipartUpload: uploads interrupted by a crash are billed until "
            "the next sweep"
        )


def _covers(rule: LifecycleRule, prefix: str) -> bool:
    return not rule.tagged and prefix.startswith(rule.prefix)


def expires_old_versions(facts: BucketConfig, prefix: str) -> bool:
    return any(_covers(rule, prefix) and rule.old_versions_go for rule in facts.rules or ())


def _versioning_warnings(facts: BucketConfig, prefix: str) -> Iterator[str]:
    if facts.versioning in ("Enabled", "Suspended"):
        yield f"versioning is {facts.versioning.lower()}: deleted and replaced objects remain as old versions " + (
            "until a lifecycle rule or `tierd sweep --purge-versions` removes them"
            if expires_old_versions(facts, prefix)
            else "and are billed until `tierd sweep --purge-versions` (or remote.sweep.versions) removes them"
        )
    if facts.lock:
        yield f"Object Lock: {facts.lock}; old versions cannot be purged before that"
