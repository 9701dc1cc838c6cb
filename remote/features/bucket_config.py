"""Warnings about bucket configuration that endangers an archive: lifecycle rules, versioning and Object Lock.

tierd never changes this configuration. It reports the warnings at startup and in `tierd status`.

A lifecycle rule with an unknown, repeated or malformed element is reported as not checked (`not_checked.py`). Its known
actions still get their warnings, unless that element is in its filter or status, where it could change which objects
the rule selects. Such a rule never counts as expiring old versions.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from tierd.config.bucket import FROZEN
from tierd.remote.features.not_checked import (
    UNREADABLE_VERSIONS,
    UNREPORTED_RULES,
    UNREPORTED_VERSIONING,
    NotChecked,
    denied_permissions,
    unknown_in_rules,
    unversioned_pattern,
)
from tierd.remote.features.server import ServerKind, backend_of, find_unknown_classes
from tierd.remote.object_keys import MAX_INDEXES_BYTES, Keys, ObjectKind
from tierd.remote.store import ObjectStore

READ_RULES = "s3:GetLifecycleConfiguration"
READ_VERSIONING = "s3:GetBucketVersioning"
READ_LOCK = "s3:GetBucketObjectLockConfiguration"
_WILDCARD = re.compile(r"[*?]")


@dataclass(frozen=True, slots=True, kw_only=True)
class LifecycleRule:
    """The relevant parts of an enabled lifecycle rule."""

    name: str
    prefix: str
    tagged: bool
    """The rule applies only to tagged objects."""
    expires: bool
    """The rule deletes current objects."""
    moves_to: tuple[str, ...]
    """The storage classes that the rule moves current objects to."""
    old_versions_go: bool
    """The rule expires all noncurrent versions."""
    aborts_uploads: bool
    """The rule aborts incomplete multipart uploads."""
    tags: tuple[tuple[str, str], ...] = ()
    """The key and value of each tag that an object must have."""
    larger_than_bytes: int = 0
    smaller_than_bytes: int | None = None
    moves_old_versions_to: tuple[str, ...] = ()
    keeps_newest_versions: bool = False
    """The rule expires only the versions that have newer ones. It never expires an object that was written once."""
    keeps_deleted_days: int | None = None
    """After this many days, the rule expires all versions of a deleted object."""
    removes_markers: bool = False
    """The rule removes a delete marker once its key has no other version."""
    selects_only_segment_data: bool = False
    """The rule applies only to the suffix `.log`."""
    unknown_elements: tuple[str, ...] = ()
    """Describes each element that tierd cannot evaluate. Such a rule may do more than these fields say, or less."""
    has_unknown_scope: bool = False
    """An unknown element decides to which objects the rule applies, so even its known actions may be harmless."""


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
    tags_segments: bool = False
    """The store that read this configuration tags the segment data that it uploads."""
    server: ServerKind = ServerKind.OTHER
    lists_versions: bool = True
    """False if the bucket may have versioning, but has no version listing that tierd can read."""
    unversioned_patterns: tuple[str, ...] = ()
    """The key prefixes that MinIO excludes from versioning. They may have wildcards."""
    rules_failure: NotChecked | None = None
    """Why `rules` is None, if the request has failed."""
    unknown_beside_rules: tuple[str, ...] = ()
    """The unknown elements of the lifecycle configuration that are in no rule."""
    unknown_settings: tuple[NotChecked, ...] = ()
    """What tierd does not understand in the configuration of versioning and Object Lock."""

    def rules_for_folder(self, folder: str) -> list[LifecycleRule]:
        """Return the rules that can select objects under *folder*, which has no segment data."""
        untagged = (rule for rule in self.rules or () if not rule.tagged and not rule.selects_only_segment_data)
        return [rule for rule in untagged if folder.startswith(rule.prefix) or rule.prefix.startswith(folder)]

    def rules_for_archive(self, prefix: str) -> list[LifecycleRule]:
        """Return the rules that can select objects of the archive under *prefix*."""
        rules = self.rules or ()
        return [rule for rule in rules if _selects_metadata(rule, prefix) or _selects_segment_data(rule, prefix)]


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
    """Return all warnings for the writer of the archive under the key prefix *prefix*."""
    lines = [
        *lifecycle_warnings(facts, prefix),
        *writer_rule_warnings(facts, prefix),
        *versioning_warnings(facts, prefix),
        *map(str, _find_unknown_versioning(facts)),
        *map(str, find_unversioned_patterns(facts, prefix)),
    ]
    if not facts.lists_versions:
        lines.append(str(UNREADABLE_VERSIONS))
    if facts.unread:
        lines.append(f"cannot check the bucket configuration without these permissions: {', '.join(facts.unread)}")
    return lines


def lifecycle_warnings(facts: BucketConfig, prefix: str) -> Iterator[str]:
    """Yield the warnings that also concern readers: lifecycle rules that are harmful, or not understood."""
    yield from harmful_rule_warnings(facts, prefix)
    if READ_RULES not in facts.unread:  # a reader does not need that permission
        yield from map(str, find_unchecked_rules(facts, facts.rules_for_archive(prefix)))


def harmful_rule_warnings(facts: BucketConfig, prefix: str) -> Iterator[str]:
    """Yield the warnings about lifecycle rules that delete objects, or that move metadata.

    Metadata is everything except segment data, so it includes manifests and indexes.
    """
    yield from expiration_warnings(facts, prefix)
    for rule in facts.rules or ():
        if _selects_metadata(rule, prefix) and not rule.has_unknown_scope:
            yield from _transition_warnings(rule, facts)


def expiration_warnings(facts: BucketConfig, prefix: str) -> Iterator[str]:
    """A rule for the segment tag counts even while tagging is off, because earlier uploads may have the tag."""
    for rule in facts.rules_for_archive(prefix):
        if rule.expires and not rule.has_unknown_scope:
            has_metadata = _selects_metadata(rule, prefix)
            objects = "objects of this archive, including metadata" if has_metadata else "segment data of this archive"
            yield f"{_describe(rule)} expires {objects}, so offsets will be lost; exclude {prefix!r} from the rule"


def find_unchecked_rules(facts: BucketConfig, rules: Sequence[LifecycleRule]) -> Iterator[NotChecked]:
    """Yield what tierd could not read of the lifecycle configuration, and what it does not understand in *rules*."""
    if READ_RULES in facts.unread:
        yield NotChecked(f"{READ_RULES} is denied", "allow it, or check that no rule expires this prefix")
    elif facts.rules is None:
        yield facts.rules_failure or UNREPORTED_RULES
    if facts.unknown_beside_rules:
        yield unknown_in_rules("the lifecycle configuration", facts.unknown_beside_rules)
    yield from (unknown_in_rules(_describe(rule), rule.unknown_elements) for rule in rules if rule.unknown_elements)
    classes = (name for rule in rules for name in (*rule.moves_to, *rule.moves_old_versions_to))
    yield from find_unknown_classes(classes, facts.server)


def find_unchecked_versioning(facts: BucketConfig) -> Iterator[NotChecked]:
    """Yield what tierd could not read or understand of the configuration of versioning and Object Lock."""
    if denied := [action for action in facts.unread if action != READ_RULES]:
        yield denied_permissions(denied)
    yield from _find_unknown_versioning(facts)


def find_unversioned_patterns(facts: BucketConfig, prefix: str) -> Iterator[NotChecked]:
    """Yield a note for each exclusion from versioning that may match the archive under *prefix*."""
    for pattern in facts.unversioned_patterns:
        literal_start = _WILDCARD.split(pattern)[0]
        if _reaches_archive(literal_start, prefix):
            yield unversioned_pattern(pattern)


def _find_unknown_versioning(facts: BucketConfig) -> Iterator[NotChecked]:
    yield from facts.unknown_settings
    is_explained = READ_VERSIONING in facts.unread or bool(facts.unknown_settings)
    if facts.versioning is None and not is_explained:
        yield UNREPORTED_VERSIONING


def writer_rule_warnings(facts: BucketConfig, prefix: str) -> Iterator[str]:
    """Yield the warnings about lifecycle rules that are missing or have no effect on new uploads."""
    for rule in facts.rules or ():
        if rule.tagged and rule.moves_to and not facts.tags_segments and _selects_segment_data(rule, prefix):
            yield f"{_describe(rule)} moves no new segments, because they are not tagged; set {TAG_SETTING}=true"
    yield from _upload_warnings(facts, prefix)


def _transition_warnings(rule: LifecycleRule, facts: BucketConfig) -> Iterator[str]:
    """Yield the warnings for a rule that selects metadata."""
    name, remedy = _describe(rule), f"limit the rule to the tag {ENCODED_TAG} ({TAG_SETTING})"
    if facts.server is ServerKind.GOOGLE:  # it has no object tags
        remedy = f"limit the rule to the suffix {ObjectKind.LOG}"
    may_have_versions = facts.versioning != ""
    metadata = f"metadata and indexes over {rule.larger_than_bytes:,} bytes" if rule.larger_than_bytes else "metadata"
    if frozen := _join_frozen(rule.moves_to):
        yield (
            f"{name} moves objects of this archive to {frozen}, including {metadata}: startup and reads of recent "
            f"records can fail; {remedy}"
        )
    elif rule.moves_to:
        classes = ", ".join(rule.moves_to)
        yield f"{name} moves {metadata} of this archive to {classes}: reads of old data cost more; {remedy}"
    if may_have_versions and (frozen := _join_frozen(rule.moves_old_versions_to)):
        yield f"{name} moves old versions of {metadata} to {frozen}, where --as-of cannot read them; {remedy}"


def _describe(rule: LifecycleRule) -> str:
    return f"lifecycle rule {rule.name!r} (prefix {rule.prefix!r})"


def _join_frozen(classes: Iterable[str]) -> str:
    return ", ".join(name for name in classes if name in FROZEN)


def _selects_segment_data(rule: LifecycleRule, prefix: str) -> bool:
    return (not rule.tagged or rule.tags == (SEGMENT_TAG,)) and _reaches_topic_folder(rule.prefix, prefix)


def _selects_metadata(rule: LifecycleRule, prefix: str) -> bool:
    """Metadata has no tags. Its size ranges from a few bytes to that of the largest `.indexes` object."""
    if rule.tagged or rule.selects_only_segment_data or rule.larger_than_bytes >= MAX_INDEXES_BYTES:
        return False
    return _reaches_archive(rule.prefix, prefix)


def _reaches_archive(selected: str, prefix: str) -> bool:
    """Return whether the key prefix *selected* can match any object of the archive under *prefix*."""
    return selected.startswith(Keys(prefix).own_folder) or _reaches_topic_folder(selected, prefix)


def _reaches_topic_folder(selected: str, prefix: str) -> bool:
    """Return whether the key prefix *selected* can match a segment of any present or future topic."""
    if not selected.startswith(prefix):
        return prefix.startswith(selected)
    folder, slash, _ = selected.removeprefix(prefix).partition("/")
    return not slash or Keys(prefix).parse_topic_folder(f"{prefix}{folder}/") is not None


def _upload_warnings(facts: BucketConfig, prefix: str) -> Iterator[str]:
    if facts.rules is None or facts.expires_uploads:
        return
    if any(rule.unknown_elements for rule in facts.rules_for_archive(prefix)):
        return
    if not any(_covers(rule, prefix) and rule.aborts_uploads for rule in facts.rules):
        yield (
            "no lifecycle rule has AbortIncompleteMultipartUpload: uploads interrupted by a crash are billed until "
            "the next sweep"
        )


def _covers(rule: LifecycleRule, prefix: str) -> bool:
    """Return whether the rule certainly applies to every object under *prefix*."""
    has_size_filter = rule.larger_than_bytes > 0 or rule.smaller_than_bytes is not None
    is_limited = rule.tagged or has_size_filter or rule.selects_only_segment_data
    return not is_limited and not rule.unknown_elements and prefix.startswith(rule.prefix)


def expires_old_versions(facts: BucketConfig, prefix: str) -> bool:
    return any(_covers(rule, prefix) and rule.old_versions_go for rule in facts.rules or ())


def keeps_delete_markers(facts: BucketConfig, prefix: str) -> bool:
    """Return whether deletes under *prefix* leave markers, and no lifecycle rule is known to remove them."""
    has_markers = bool(facts.versioning) and facts.server is not ServerKind.GOOGLE
    return has_markers and not any(_covers(rule, prefix) and rule.removes_markers for rule in facts.rules or ())


def find_days_until_expiry(facts: BucketConfig, prefix: str) -> int | None:
    """Return after how many days a rule expires the versions of any deleted object under *prefix*, if one does."""
    days = (rule.keeps_deleted_days for rule in facts.rules or () if _covers(rule, prefix))
    return min((number for number in days if number is not None), default=None)


def _describe_version_removal(facts: BucketConfig, prefix: str) -> str:
    is_expired = expires_old_versions(facts, prefix)
    if not facts.lists_versions:
        return "until a lifecycle rule removes them" if is_expired else "and are billed until you delete them"
    if is_expired:
        return "until a lifecycle rule or `tierd sweep --purge-versions` removes them"
    return "and are billed until `tierd sweep --purge-versions` (or remote.sweep.versions) removes them"


def versioning_warnings(facts: BucketConfig, prefix: str) -> Iterator[str]:
    if facts.versioning in ("Enabled", "Suspended"):
        removal = _describe_version_removal(facts, prefix)
        yield f"versioning is {facts.versioning.lower()}: deleted and replaced objects remain as old versions {removal}"
    if facts.lock:
        yield f"Object Lock: {facts.lock}; old versions cannot be deleted before that"


# --- The tag by which a lifecycle rule selects segment data. Neither S3 nor Azure can select keys by their suffix.
TAG_SETTING = "remote.segment.tag.enable"
SEGMENT_TAG = ("tierd", "segment-data")
"""The key and the value. Users' rules name them, so they must never change."""
ENCODED_TAG = "=".join(SEGMENT_TAG)
"""The value of the headers `x-amz-tagging` and `x-ms-tags`."""

S3_TAG_PERMISSION = "s3:PutObjectTagging"
AZURE_TAG_PERMISSION = "the role Storage Blob Data Owner, or a SAS token with the permission t"


def is_segment_data(key: str) -> bool:
    return key.endswith(ObjectKind.LOG)


def advise_on_denied_tag(permission: str) -> str:
    """Return the advice for a denied upload with the tag. Servers need not say which permission is missing."""
    return f"{TAG_SETTING} also needs {permission}: grant that, or turn the setting off"
