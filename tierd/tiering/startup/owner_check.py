"""The checks by which a startup refuses a bucket. `tiering/core/ownership.py` explains the whole rule and its terms.

The newest claim always wins, so a daemon with a mistyped `--remote`, or on a copy of a data directory, would fence a
healthy owner just by starting. These checks prevent that. They raise StartRefused before any claim or fence is written.

`check_mode` keeps a mirror's records apart from those that clients have produced. `check_empty` keeps an empty data
directory from continuing an archive by accident. `check_owner` requires `--take-over` to replace another owner: the
holder of the newest claim, or the nodes of watch mode. An idle owner writes nothing, so the bucket cannot show that it
is gone. An import never takes over.
"""

import logging
from collections.abc import Sequence
from dataclasses import replace

from tierd.archive.listing.folders import list_topics
from tierd.base.errors import ArchiveNotFound, StartRefused, WrongStartOptions
from tierd.base.text import list_some, printable
from tierd.config.model import OWN
from tierd.config.modes import MIRROR_OPTIONS
from tierd.remote.metadata import claims
from tierd.remote.metadata.archive_id import ARCHIVE, Archive
from tierd.remote.metadata.claims import ClaimHolder, OwnerClaim
from tierd.remote.metadata.node_reports import read_nodes
from tierd.remote.store_factory import Bucket
from tierd.tiering.model.options import OpenRequest, Role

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
