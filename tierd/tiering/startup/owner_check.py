"""The checks by which a startup refuses a bucket. `tiering/fencing/ownership.py` explains the whole rule and its terms.

The newest claim always wins, so a daemon with a mistyped `--remote`, or on a copy of a data directory, would fence a
healthy owner just by starting. These checks prevent that. They raise StartRefused before any claim or fence is written.

`check_mode` keeps a mirror's records apart from those that clients have produced. `check_empty` keeps an empty data
directory from continuing an archive by accident. `check_owner` requires `--take-over` to replace another owner: the
holder of the newest claim, or the nodes of watch mode. An idle owner writes nothing, so the bucket cannot show that it
is gone. An import never takes over.
"""

import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from tierd.base.bounded_input import LimitExceeded
from tierd.base.errors import ArchiveNotFound, CorruptFile, DiskFull, StartRefused, WrongStartOptions
from tierd.base.text import counted, list_some, printable
from tierd.config.model import OWN
from tierd.config.modes import MIRROR_OPTIONS
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.listing.folders import list_topics
from tierd.reader.segments.segment_objects import SegmentObjects
from tierd.reader.wal.tail import WalTail
from tierd.remote.errors import KeyMissing, NotFound, RequestRefused
from tierd.remote.format import claims
from tierd.remote.format.claims import ARCHIVE, CLAIM, Archive, ClaimHolder, OwnerClaim, is_foreign, list_claimed_epochs
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.node_reports import read_nodes
from tierd.remote.format.segment.keyring import KeyRing
from tierd.remote.object_keys import OwnerKey
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.tiering.interface.options import OpenRequest, Role

log = logging.getLogger(__name__)

_RECOVERY_FLAGS = ("--recover", "--take-over")
_IMPORT_HINT = (
    "to resume an import, use its original --state directory, not a copy; otherwise import into another prefix "
    "(--remote)"
)


def check_mode(bucket: Bucket, found: Archive | None, made: Sequence[OwnerClaim], request: OpenRequest) -> None:
    """Raise StartRefused if the run would mix a mirror's records with others.

    *found* is the bucket's `archive.json`, and *made* are its claims, oldest first.
    """
    if request.role is Role.MIRROR:
        require_mirror_archive(bucket, found, made)
    elif request.role is Role.PROMOTION:
        _require_promotable(bucket, made, request.identity.holder)
    else:
        require_no_mirror(bucket, made)


def _require_promotable(bucket: Bucket, made: Sequence[OwnerClaim], holder: ClaimHolder) -> None:
    """An own-mode claim of *holder* itself is no obstacle, so that an interrupted promotion can be repeated."""
    if not any(claim.mirror for claim in made):
        problem = f"no mirror has claimed {bucket.url}, so there is nothing to promote; check --remote"
        raise _advise_own_mode(problem) if made else StartRefused(problem)
    for claim in made:
        is_promoted_elsewhere = not claim.mirror and claims.is_foreign(claim, holder)
        if is_promoted_elsewhere:
            raise _advise_own_mode(
                f"{bucket.url} is already in own mode ({claim.describe()}), so there is nothing to promote"
            )


def _advise_own_mode(problem: str) -> WrongStartOptions:
    reason = f"{problem}. To continue that archive here in own mode, with empty data and state directories"
    return WrongStartOptions(reason, [*_RECOVERY_FLAGS, "--mode", OWN], MIRROR_OPTIONS)


def require_mirror_archive(bucket: Bucket, found: Archive | None, made: Sequence[OwnerClaim]) -> None:
    """Raise StartRefused if another mode has written to the bucket."""
    if made:
        newest = made[-1]
        if newest.mirror:
            return
        why = "if that is an interrupted promotion, repeat --promote; otherwise give the mirror its own prefix"
        raise StartRefused(f"{bucket.url} is claimed by a tierd in own mode ({newest.describe()}); {why} (--remote)")
    # A mirror names its cluster and uploads only after its claim, so without one, either is another writer's.
    names_cluster = found is not None and bool(found.kafka_cluster)
    if names_cluster or _has_topic_folders(bucket):
        raise StartRefused(
            f"{bucket.url} holds an archive that no mirror wrote; give the mirror its own prefix (--remote)"
        )


def require_no_mirror(bucket: Bucket, made: Sequence[OwnerClaim]) -> None:
    if made and made[-1].mirror:
        raise WrongStartOptions(
            f"{bucket.url} is claimed by a mirror ({made[-1].describe()}); check --remote, or pass --mode mirror and "
            "--bootstrap. To end the mirroring permanently and accept writes, with the mirror's directories or empty "
            "ones",
            ["--promote"],
        )


def bind_source_cluster(bucket: Bucket, cluster_id: str) -> Archive:
    """Record the cluster of a mirror that holds the claim, or raise StartRefused if the archive has another one."""
    found, _ = ARCHIVE.get(bucket.store, bucket.keys.archive)
    if found.kafka_cluster is None:
        ARCHIVE.put(bucket.store, bucket.keys.archive, replace(found, kafka_cluster=cluster_id))
    else:
        require_source_cluster(bucket.url, found.kafka_cluster, cluster_id)
    return replace(found, kafka_cluster=cluster_id)


def require_source_cluster(where: str, known_id: str, cluster_id: str) -> None:
    if cluster_id != known_id:
        raise StartRefused(
            f"{where} belongs to Kafka cluster {printable(known_id)}, but the source is cluster "
            f"{printable(cluster_id)}; check --bootstrap, and use a separate --data and --remote for each cluster"
        )


def check_owner(bucket: Bucket, newest: OwnerClaim | None, request: OpenRequest) -> None:
    """Raise StartRefused if the bucket has another owner, unless a takeover was requested."""
    has_partitions = bool(request.views or request.offline) and not request.lost_host
    if newest is None:
        if request.role is Role.BROKER and not request.may_take_over:
            require_no_watch_nodes(bucket, has_partitions=has_partitions)
        return
    if not claims.is_foreign(newest, request.identity.holder):
        return
    if request.role is Role.IMPORT:
        raise StartRefused(f"{bucket.url} is claimed by another owner: {newest.describe()}; {_IMPORT_HINT}")
    if not request.may_take_over:
        raise foreign_claim_error(bucket, newest, request.identity.holder, has_partitions=has_partitions)
    log.warning("taking over the archive", extra={"url": bucket.url, "previous_owner": newest.describe()})


def require_no_watch_nodes(bucket: Bucket, *, has_partitions: bool) -> None:
    """Raise StartRefused if watch mode writes the bucket. Its nodes make no claims, and a claim would stop them."""
    if hosts := sorted({printable(report.host) for report in read_nodes(bucket.store, bucket.keys)}):
        raise WrongStartOptions(
            f"{bucket.url} is the archive of a Kafka cluster, written in watch mode on {list_some(hosts)}; check "
            "--remote. To replace that cluster once its watch mode nodes are stopped",
            ["--take-over"] if has_partitions else _RECOVERY_FLAGS,
        )


def foreign_claim_error(
    bucket: Bucket, newest: OwnerClaim, holder: ClaimHolder | None, *, has_partitions: bool
) -> StartRefused:
    """Return the error of a startup as *holder* that finds the claim of another data directory or host."""
    flags = ["--take-over"] if has_partitions else _RECOVERY_FLAGS
    is_same_directory = holder is not None and replace(holder, machine_id=newest.holder.machine_id) == newest.holder
    if is_same_directory:
        return WrongStartOptions(
            f"{bucket.url} is claimed by this data directory, but its host has changed: {newest.describe()}; keep "
            "that host's name (or its /etc/machine-id, if it had one). To continue here once that daemon is stopped",
            flags,
        )
    problem = f"{bucket.url} is claimed by another data directory: {newest.describe()}; start that one"
    if not has_partitions:
        return WrongStartOptions(f"{problem}. If that daemon is stopped and its disks are lost", flags)
    return WrongStartOptions(
        f"{problem} (renaming a data directory within its file system keeps its identity). If this directory was "
        "restored without --keep-ids, use a new prefix in --remote. To take over the archive, after which the other "
        "one must not write again",
        flags,
    )


def check_empty(bucket: Bucket, found: Archive | None, request: OpenRequest) -> None:
    """Raise StartRefused if a recovery finds no archive, or if a normal start without local data finds one."""
    if request.lost_host and found is None:
        raise ArchiveNotFound(
            f"{bucket.url} holds no tierd archive, so there is nothing to recover. Check --remote, or remove the "
            "state directory to start over. To read a bucket written by Aiven's plugin, use `tierd archive` or "
            "`tierd restore`"
        )
    is_new_installation = not request.views and not request.continues_from_bucket
    if is_new_installation:
        require_no_archive(bucket, found)


def require_no_archive(bucket: Bucket, found: Archive | None) -> None:
    """Raise StartRefused if the bucket has an archive, which an empty data directory must not continue."""
    if found is not None or _has_topic_folders(bucket):
        raise WrongStartOptions(
            f"{bucket.url} holds an archive, but the data directory is empty. Check --data and --remote. If the host "
            "that wrote the archive is lost",
            ["--recover"],
        )


def _has_topic_folders(bucket: Bucket) -> bool:
    return next(list_topics(bucket), None) is not None


# --- Restores the archive object and the newest claim from the catalog's copies. Without them, no run can start.
# Blocking.
#
# One of the two must be intact. It proves that this is the right bucket, and not an empty mount point or another
# archive.
_ARCHIVE, _CLAIM = "archive_object", "held_claim"


def save_archive(catalog: Catalog, archive: Archive) -> None:
    if catalog.get(_ARCHIVE) != (text := ARCHIVE.encode(archive).decode()):
        catalog.put(_ARCHIVE, text)


def save_claim(catalog: Catalog, claim: OwnerClaim) -> None:
    catalog.put(_CLAIM, CLAIM.encode(claim).decode())


def was_wal_enabled(catalog: Catalog) -> bool:
    """Return whether the last run that held its claim has written a write-ahead log."""
    text = catalog.get(_CLAIM)
    return text is not None and bool(CLAIM.parse(text.encode(), _CLAIM).writes_wal)


def restore_identity_object(bucket: Bucket, catalog: Catalog, holder: ClaimHolder) -> str | None:
    """Rewrite the one that is corrupt or missing, if *holder* still owns the bucket. Return its key, or else None.

    Raises NewerFormat, RemoteUnavailable and the other errors of a write.
    """
    store, keys = bucket.store, bucket.keys
    archive_text, claim_text = catalog.get(_ARCHIVE), catalog.get(_CLAIM)
    if archive_text is None or claim_text is None:
        return None
    archive = ARCHIVE.parse(archive_text.encode(), _ARCHIVE)
    claim = CLAIM.parse(claim_text.encode(), _CLAIM)
    if is_foreign(claim, holder) or list_claimed_epochs(store, keys)[-1:] != [claim.epoch]:
        return None
    claim_key = keys.owner(claim.epoch)
    stored_archive, archive_etag = ARCHIVE.now(store, keys.archive, _ignore)
    stored_claim, claim_etag = CLAIM.now(store, claim_key, _ignore)
    if stored_archive is None and stored_claim is not None and stored_claim.incarnation == claim.incarnation:
        ARCHIVE.put(store, keys.archive, archive, if_none_match=archive_etag is None, if_match=archive_etag)
        return keys.archive
    is_same_archive = stored_archive is not None and stored_archive.archive_id == archive.archive_id
    if stored_claim is None and claim_etag is not None and is_same_archive:
        CLAIM.put(store, claim_key, claim, if_match=claim_etag)
        return claim_key
    return None


def _ignore(raw: bytes, why: str) -> None:
    """The catalog has the object's content, so the corrupt bytes are not kept."""


# --- Reads all claims (fencing records) for a start. Blocking.
# Every start adds a claim, and none is ever changed. So the catalog keeps a copy of each, which is used for as long as
# the listing shows the same ETag. The newest claim decides who owns the bucket, and is always read.
KEY_PREFIX = "claim/"
"""In the catalog's `meta` table, followed by the epoch. A value has the ETag, a line break, and the claim."""


def read_claims(bucket: Bucket, catalog: Catalog) -> list[OwnerClaim]:
    """Return the bucket's claims, oldest first. Raises CorruptFile and RemoteUnavailable."""
    parsed = ((bucket.keys.parse(info.key), info) for info in bucket.store.list(bucket.keys.owner_folder))
    listed = {key.epoch: info for key, info in parsed if isinstance(key, OwnerKey)}
    epochs = sorted(listed)
    found = {epoch: _read_copy(catalog, epoch, listed[epoch]) for epoch in epochs[:-1]}
    unread = [epoch for epoch in epochs if found.get(epoch) is None]
    found |= zip(unread, bucket.transfers.map(lambda epoch: _download(bucket, catalog, epoch), unread), strict=True)
    return [claim for epoch in epochs if (claim := found[epoch]) is not None]


def _read_copy(catalog: Catalog, epoch: int, listed: ObjectInfo) -> OwnerClaim | None:
    etag, _, text = (catalog.get(f"{KEY_PREFIX}{epoch}") or "").partition("\n")
    if etag and etag == listed.etag:
        with suppress(CorruptFile):
            return CLAIM.parse(text.encode(), "a claim in the catalog")
    return None


def _download(bucket: Bucket, catalog: Catalog, epoch: int) -> OwnerClaim | None:
    key = bucket.keys.owner(epoch)
    try:
        info, raw = bucket.store.get_with_info(key)
        claim = CLAIM.parse(raw, key)
    except NotFound:
        return None
    except NewerFormat, LimitExceeded:
        raise
    except CorruptFile as error:
        remedy = "restore this object, or make sure that no other tierd uses the bucket and delete it"
        raise CorruptFile(error.where, error.position, f"{error.reason}; {remedy}") from error
    if catalog.get(name := f"{KEY_PREFIX}{epoch}") != (text := f"{info.etag}\n{raw.decode()}"):
        with suppress(DiskFull):
            catalog.put(name, text)
    return claim


# --- Startup checks that every encryption key that the bucket uses is still configured.
_SAMPLE_SEGMENTS = 3
_FINGERPRINT_PREFIX = "key fingerprint/"
_FINGERPRINT_PURPOSE = b"tierd key fingerprint"
_FINGERPRINT_BYTES = 8


def require_key_ids(catalog: Catalog, ring: KeyRing) -> None:
    """Raise StartRefused if a key id that segments use is not in the key ring."""
    if any(key_id not in ring.ids for key_id in catalog.list_key_ids()):
        missing = {key_id: uses for key_id, uses in catalog.key_uses().items() if key_id not in ring.ids}
        counts = "; ".join(
            f"{counted(segments, 'segment')} under {key_id!r}" for key_id, (segments, _) in sorted(missing.items())
        )
        raise StartRefused(
            f"remote.encryption.key.files lacks keys that the bucket still needs: {counts}. Add their files again. "
            "Before removing a key, run `tierd keys rotate` to move its segments to the active key"
        )


def require_intended_plain_text(tail: WalTail, ring: KeyRing) -> None:
    """Raise StartRefused if no key is configured, but the write-ahead log is encrypted. There may be no segment yet."""
    encryption = None if tail.preamble is None else tail.preamble.header.encryption
    if encryption is not None and (reason := ring.explain_unintended_plain_text([encryption.key_id])):
        raise StartRefused(reason)


def require_keys_decrypt(catalog: Catalog, bucket: Bucket) -> None:
    """Raise StartRefused if a key is not the one that its segments need. Blocking. Raises RemoteUnavailable.

    A damaged manifest looks like a wrong key, so the catalog records the fingerprint of each key that has passed.
    """
    for key_id in sorted(bucket.ring.ids):
        fingerprint = bucket.ring.derive(key_id, _FINGERPRINT_PURPOSE)[:_FINGERPRINT_BYTES].hex()
        known = catalog.get(_FINGERPRINT_PREFIX + key_id)
        if known == fingerprint:
            continue
        rows = catalog.segments_with_key(key_id, _SAMPLE_SEGMENTS)
        with bucket.transfers.group() as group:
            tried = list(group.imap(lambda row: _can_decrypt(bucket, row.remote), rows))
        if True in tried or not (rows or catalog.pages.list_partitions()):
            with suppress(DiskFull):
                catalog.put(_FINGERPRINT_PREFIX + key_id, fingerprint)
        elif tried.count(False) == 1 and known is None:
            log.error("key %r does not decrypt the only segment that could be tried; run `tierd verify`", key_id)
        elif False in tried:
            raise StartRefused(
                f"remote.encryption.key.files: key {key_id!r} does not decrypt the segments that were written with "
                "this key id; restore the original key file and give the new key a different id"
            )


def _can_decrypt(bucket: Bucket, segment: RemoteSegment) -> bool | None:
    """Return whether the key ring can decrypt the data key in the segment's manifest; None if that is unreadable."""
    try:
        SegmentObjects(bucket, segment).decoder()
    except KeyMissing:
        return False
    except NotFound, RequestRefused, CorruptFile:
        return None
    return True
