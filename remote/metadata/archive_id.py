"""A random id for each bucket prefix. The state directory stores it too, so a mismatch reveals a wrong bucket."""

from dataclasses import dataclass

from tierd.base.ids import Uuid
from tierd.remote.backends import describe_backend
from tierd.remote.errors import NotFound, PreconditionFailed, WrongBucket
from tierd.remote.metadata.json_document import DocumentCodec, Id
from tierd.remote.object_keys import Keys
from tierd.remote.store import ObjectStore


@dataclass(frozen=True, slots=True, kw_only=True)
class Archive:
    """The contents of `tierd/archive.json`, which identifies the archive under a bucket prefix by a random id."""

    archive_id: Id
    created_ms: int
    kafka_cluster: str | None = None
    """In watch and mirror mode, the id of the archived Kafka cluster. None if the archive was created in own mode."""


ARCHIVE = DocumentCodec(Archive)


def read_archive(store: ObjectStore, keys: Keys) -> Archive | None:
    """Read `tierd/archive.json`. Return None if it is missing: the prefix is new, or was written by Aiven's plugin."""
    try:
        return ARCHIVE.get(store, keys.archive)[0]
    except NotFound:
        return None


def create_archive(store: ObjectStore, keys: Keys, archive: Archive) -> Archive:
    """Store *archive* and return it, or return the existing one if another writer created it first."""
    try:
        ARCHIVE.put(store, keys.archive, archive, if_none_match=True)
    except PreconditionFailed:
        return ARCHIVE.get(store, keys.archive)[0]
    return archive


def check_archive(found: Archive | None, known: Uuid | None, where: str) -> None:
    """Raise WrongBucket if the bucket's archive id is not the one in the state directory.

    *known* is None for a new state directory. The caller then decides whether to use an existing archive.
    """
    if known is None or (found is not None and found.archive_id == known):
        return
    actual = "no archive" if found is None else f"archive {found.archive_id}"
    may_be_unmounted = found is None and describe_backend(where).may_be_unmounted
    remedy = "check --remote, and that its file system is mounted" if may_be_unmounted else "check --remote"
    problem = f"{where} holds {actual}, but the state directory belongs to archive {known}"
    raise WrongBucket(f"{problem}: {remedy}", may_pass=may_be_unmounted)
