"""What the topic database (the registry) records about its daemon: mode, identity, bucket, archive id and epoch."""

import json
import os
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from tierd.base.errors import StartRefused, WrongStartOptions
from tierd.base.files import path_exists
from tierd.base.ids import ID_BYTES, Uuid
from tierd.broker.partitions.registry import Registry
from tierd.config.model import MIRROR, OWN
from tierd.config.modes import MIRROR_OPTIONS, describe_mode
from tierd.remote.format.claims import ClaimHolder
from tierd.storage.logdir.log_directory import LogDirectory

if TYPE_CHECKING:
    from tierd.tiering.interface.options import RunIdentity

_REMOTE, _NO_REMOTE = "remote.url", ""
_HOLDER = "holder"
_EPOCH = "tier.epoch"
_LOCAL_EPOCH = "local.epoch"
_ARCHIVE = "archive_id"
_SOURCE_CLUSTER, _PROMOTION = "mirror.cluster.id", "promotion"
_PROMOTED_GROUPS = "promotion.groups"
_MODE, _KNOWN_DIRECTORIES = "mode", "directory.ids"


def claim_holder(registry: Registry, directories: Sequence[LogDirectory]) -> tuple[Uuid, int]:
    """Return the (directory.id, inode) of the data directory that identifies this instance when it claims the bucket.

    The first data directory is recorded for this purpose and never replaced. While that directory is in use, its
    current inode is returned, so that a copy of it is a different holder.
    """
    stored = stored_holder(registry)
    holder = select_holder(stored, {directory.directory_id: directory.path for directory in directories})
    assert holder is not None
    if holder != stored:
        registry.put(_HOLDER, json.dumps({"directory_id": str(holder[0]), "inode": holder[1]}))
    return holder


def stored_holder(registry: Registry) -> tuple[Uuid, int] | None:
    stored = json.loads(registry.get(_HOLDER) or "null")
    return None if stored is None else (Uuid.parse(stored["directory_id"]), int(stored["inode"]))


def select_holder(stored: tuple[Uuid, int] | None, paths: Mapping[Uuid, Path]) -> tuple[Uuid, int] | None:
    """Return what `claim_holder` would for the data directories in *paths*, or None if there is no holder yet."""
    known = next(iter(paths), None) if stored is None else stored[0]
    return (known, paths[known].stat().st_ino) if known is not None and known in paths else stored


def stored_mode(registry: Registry) -> str | None:
    """Return the mode in which the state directory is used, or None before the first startup."""
    return registry.get(_MODE) or (OWN if registry.get(_KNOWN_DIRECTORIES) else None)


def check_mode(registry: Registry, mode: str, state_dir: Path) -> None:
    """Record the daemon's mode at the first startup. Later, raise StartRefused if it differs."""
    require_mode(registry, mode, state_dir)
    if stored_mode(registry) is None:
        registry.put(_MODE, mode)


def require_mode(registry: Registry, mode: str, state_dir: Path) -> None:
    """The part of `check_mode` that changes nothing."""
    known = stored_mode(registry)
    was_mirror = describe_mode(known).mirrors_cluster
    if is_promoting(registry):
        raise WrongStartOptions(f"the promotion of {state_dir} is unfinished. To complete it", ["--promote"])
    if known in (None, mode):
        return
    problem = f"{state_dir} was used in {known} mode, not in {mode} mode"
    if was_mirror and describe_mode(mode).accepts_writes:
        remedy = "pass --mode mirror and --bootstrap. To end the mirroring permanently and accept writes"
        raise WrongStartOptions(f"{problem}: {remedy}", ["--promote"])
    remedy = "pass --mode mirror" if was_mirror else "pass another --state"
    if registry.get(_PROMOTION):
        remedy = "it was promoted, and a new mirror needs its own --data and --remote"
    if describe_mode(known).accepts_writes and describe_mode(mode).mirrors_cluster:
        raise WrongStartOptions(f"{problem}: {remedy}. To continue in own mode", ["--mode", OWN], MIRROR_OPTIONS)
    raise StartRefused(f"{problem}: {remedy}")


def forget_mode(registry: Registry) -> None:
    """Undo `check_mode` after a first startup that was refused."""
    registry.put(_KNOWN_DIRECTORIES, "")
    registry.put(_MODE, "")


def needs_promotion(registry: Registry, state_dir: Path, *, recover: bool) -> bool:
    """Return whether `--promote` has work left. Raise StartRefused if the directory has never been a mirror's.

    For a recovery, a new directory is recorded as a mirror's, so that an interrupted promotion is not served.
    """
    if recover and stored_mode(registry) is None:
        registry.put(_MODE, MIRROR)
    if describe_mode(stored_mode(registry)).mirrors_cluster:
        return True
    if registry.get(_PROMOTION):
        return False
    problem = f"--promote needs the directories of a mirror, and {state_dir} is not one: check --data and --state"
    if stored_mode(registry) is None:
        raise WrongStartOptions(f"{problem}. If the mirror's disks are lost", ["--recover", "--promote"])
    if describe_mode(stored_mode(registry)).accepts_writes:
        raise WrongStartOptions(f"{problem}. To continue in own mode", ["--mode", OWN], MIRROR_OPTIONS)
    raise StartRefused(problem)


def begin_promotion(registry: Registry) -> None:
    """Make mirror mode refuse the directory from now on."""
    registry.put(_PROMOTION, MIRROR)


def is_promoting(registry: Registry) -> bool:
    """Return whether a promotion has begun, and is not complete."""
    return bool(registry.get(_PROMOTION)) and describe_mode(stored_mode(registry)).mirrors_cluster


def has_promoted_groups(registry: Registry) -> bool:
    return bool(registry.get(_PROMOTED_GROUPS))


def record_promoted_groups(registry: Registry) -> None:
    """Record that a promotion has imported the ACLs and committed the group offsets, so that it may change the logs."""
    registry.put(_PROMOTED_GROUPS, "committed")


def complete_promotion(registry: Registry) -> None:
    registry.put(_MODE, OWN)


def source_cluster_id(registry: Registry) -> str | None:
    """Return the id of the cluster that a mirror fetches from. It is recorded here after the bucket has it."""
    return registry.get(_SOURCE_CLUSTER)


def record_source_cluster_id(registry: Registry, cluster_id: str) -> None:
    registry.put(_SOURCE_CLUSTER, cluster_id)


def record_url(registry: Registry, url: str | None) -> None:
    """Record the bucket URL. `remote_binding` decides whether a later startup may use another one."""
    if registry.get(_REMOTE) != (url or _NO_REMOTE):
        registry.put(_REMOTE, url or _NO_REMOTE)


def last_epoch(registry: Registry) -> int | None:
    """Return the leader epoch of the last run that used this registry. Bucket metadata of a later epoch is newer."""
    known = registry.get(_EPOCH)
    return None if known is None else int(known)


def record_epoch(registry: Registry, epoch: int) -> None:
    """Record the leader epoch of this run. Call this before clients can change anything."""
    registry.put(_EPOCH, str(epoch))


def take_local_epoch(registry: Registry, logs_epoch: int, *, has_lost_logs: bool) -> int:
    """Return the leader epoch of a run without a bucket. Running clients would ignore one below that of a lost log."""
    lost_epoch = int(registry.get(_LOCAL_EPOCH) or -1) if has_lost_logs else -1
    epoch = max(logs_epoch, lost_epoch) + 1
    registry.put(_LOCAL_EPOCH, str(epoch))
    return epoch


def archive_id(registry: Registry) -> Uuid | None:
    """Return the recorded id of the archive in the bucket, or None if the bucket has never responded."""
    known = registry.get(_ARCHIVE)
    return None if known is None else Uuid.parse(known)


def record_archive_id(registry: Registry, bucket_archive_id: Uuid | None) -> None:
    """Record the archive id, so that the empty mount point of a file bucket is not mistaken for a new bucket."""
    if bucket_archive_id is not None and registry.get(_ARCHIVE) != str(bucket_archive_id):
        registry.put(_ARCHIVE, str(bucket_archive_id))


def stored_remote(registry: Registry) -> str | None:
    return registry.get(_REMOTE) or None


# --- The identity that a run writes into its claim. `tiering/fencing/ownership.py` explains the whole rule.
# A startup continues the newest claim without a takeover only if it is the same *holder*. So a restart must be the same
# holder, and a copy of the data directory, which could run beside the original, must be another:
#
#     Event                                                     directory_id   inode       machine_id
#     Restart, or a rename within the file system               same           same        same
#     New data directory                                        differs
#     Copy or restored backup in a new directory                same           differs
#     The disk is moved to another machine                      same           same        differs
#     Clone of the whole machine, with its /etc/machine-id      same           same        same
#
# The last case is indistinguishable from a restart after a crash, so every such restart fences the run before it. The
# clone thus stops the original, and continues after everything that the original has uploaded.
#
# The *incarnation* is random, and tells the runs of one holder apart.
_MACHINE_ID = Path("/etc/machine-id")


def new_identity(directory_id: Uuid, inode: int) -> RunIdentity:
    """Return the identity with which this run claims the bucket: data directory, machine and a random incarnation id.

    The host name substitutes for a missing machine id, as in containers.
    """
    from tierd.tiering.interface.options import RunIdentity

    host = socket.gethostname()
    holder = ClaimHolder(directory_id=str(directory_id), machine_id=_read_machine_id() or host, inode=inode)
    return RunIdentity(holder=holder, host=host, incarnation=Uuid(os.urandom(ID_BYTES)))


def _read_machine_id() -> str:
    return _MACHINE_ID.read_text().strip() if path_exists(_MACHINE_ID) else ""
