"""Reads single versions of metadata objects, any of which another client may have written."""

from collections.abc import Iterator
from contextlib import contextmanager

from tierd.base.errors import CorruptFile
from tierd.remote.errors import AccessRefused, HistoryUnavailable, NotFound, ObjectArchived, RequestRefused
from tierd.remote.features.versioning import ObjectVersion, VersionReader
from tierd.remote.metadata.heads import HEAD, Head
from tierd.remote.metadata.json_document import DocumentCodec, NewerFormat
from tierd.remote.metadata.version_links import VersionLink, parse_link_metadata
from tierd.remote.object_keys import Keys

READ_PERMISSION = "s3:GetObjectVersion"


@contextmanager
def naming_permission(permission: str) -> Iterator[None]:
    """Add the permission to a denial. A reader of the current objects does not need it, so policies often lack it."""
    try:
        yield
    except AccessRefused as error:
        if error.denied:
            error.args = (f"{error}; reading old versions needs the permission {permission}",)
        raise


def read_document[T](
    reader: VersionReader, codec: DocumentCodec[T], version: ObjectVersion
) -> tuple[T | None, VersionLink | None]:
    """Return the document and the link in its user metadata. Both are None if the version is no such document.

    Raise HistoryUnavailable if it may be one but cannot be read now, because skipping it could reveal erased records.
    """
    if version.marker:
        return None, None
    try:
        with naming_permission(READ_PERMISSION):
            info, raw = reader.get_with_info(version.key, version_id=version.version_id)
        return codec.parse(raw, version.key), parse_link_metadata(info.metadata)
    except ObjectArchived as error:
        raise HistoryUnavailable(
            f"{version.key}: version {version.version_id!r} is in an archive storage class; restore it with"
            " `aws s3api restore-object --version-id`, and exclude tierd's metadata from the lifecycle rule"
        ) from error
    except NewerFormat as error:
        raise HistoryUnavailable(f"{version.key}: version {version.version_id!r}: {error.reason}") from error
    except NotFound, CorruptFile, RequestRefused:  # with SSE-C, the server refuses a version without that key
        return None, None


def read_head_version(reader: VersionReader, version: ObjectVersion) -> Head | None:
    """Like `read_document`, without the head's pages. The head of another partition counts as none."""
    head, _ = read_document(reader, HEAD, version)
    is_in_place = head is not None and version.key.endswith(Keys().head(head.topic, head.topic_id, head.partition))
    return head if is_in_place else None
