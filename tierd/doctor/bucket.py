"""Read-only checks of the bucket: credentials, clock, ownership and configuration."""

import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tierd.archive.listing.folders import list_topics
from tierd.base.clock_guard import CLOCK_LIMIT_MS
from tierd.base.errors import CorruptFile, RemoteUnavailable, StartRefused, TierdError
from tierd.base.ids import Uuid
from tierd.config.azure import CONNECTION_STRING, SAS_TOKEN
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.daemon.claim_identity import new_identity
from tierd.daemon.registry_state import select_holder
from tierd.doctor.results import Result, add_not_checked, blocked_by, failed, not_checked, passed, warned
from tierd.doctor.stored_state import StoredState
from tierd.remote.errors import AccessRefused, BucketMissing
from tierd.remote.features.bucket_config import (
    BucketConfig,
    expiration_warnings,
    expires_old_versions,
    find_unchecked_rules,
    find_unchecked_versioning,
    find_unversioned_patterns,
    harmful_rule_warnings,
    versioning_warnings,
    writer_rule_warnings,
)
from tierd.remote.features.not_checked import UNREADABLE_VERSIONS
from tierd.remote.metadata import claims
from tierd.remote.metadata.archive_id import Archive, check_archive, read_archive
from tierd.remote.store_factory import Bucket, advise_on_empty_location, parse_location
from tierd.storage.fs.node_and_topic_ids import read_identity
from tierd.tiering.startup.owner_check import (
    foreign_claim_error,
    require_mirror_archive,
    require_no_archive,
    require_no_mirror,
    require_no_watch_nodes,
    require_source_cluster,
)
from tierd.watch.bucket_owner_check import require_same_cluster, require_unclaimed

WARN_SKEW_MS = 10_000
_SOURCES = {"explicit": "the settings", "env": "the environment", "shared-credentials-file": "the AWS credentials file"}
_PERSONAL_SOURCES = {
    "env": {"AWS_ACCESS_KEY_ID"},
    "shared-credentials-file": {"AWS_SHARED_CREDENTIALS_FILE"},
    **{name: {name} for name in (CONNECTION_STRING, SAS_TOKEN)},
}
"""The sources that belong to the user who runs the command, unless the unit sets one of these variables."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Remedies:
    """The advice that differs between kinds of servers."""

    connection: str
    location: str
    credentials: str
    variables: str


S3_REMEDIES = Remedies(
    connection="check remote.url, remote.s3.endpoint, remote.s3.region, and the network and proxy to the server",
    location="check the bucket name and prefix in remote.url, and that remote.s3.endpoint names only the server",
    credentials="set remote.s3.access.key.id and remote.s3.secret.access.key, or give this command the service's AWS_*"
    " variables",
    variables="AWS_*",
)


def judge_connection(
    url: str, endpoint: str, error: TierdError | None, remedies: Remedies, *, has_responded: bool
) -> Result:
    """Judge the outcome of the first request to the bucket."""
    if error is None:
        return passed(f"{url} exists at {endpoint}")
    if isinstance(error, BucketMissing):
        return failed(f"the bucket of {url} does not exist at {endpoint}", "create the bucket, or correct remote.url")
    if isinstance(error, AccessRefused):
        return passed(f"{endpoint} responds") if error.denied else blocked_by("credentials")
    if has_responded:
        remedy = remedies.connection if isinstance(error, RemoteUnavailable) else remedies.location
        return failed(f"{endpoint} responds, but the request for {url} failed: {error}", remedy)
    return failed(f"cannot reach {url} at {endpoint}: {error}", remedies.connection)


def check_directory_bucket(settings: Settings) -> Result:
    path = Path(parse_location(settings.remote.url or "").bucket)
    if os.path.isdir(path):
        return passed(f"{path} is a directory")
    remedy = "correct remote.url, or mount its file system"
    if not mode_of(settings).writes_bucket:
        return failed(f"cannot find the directory {path}", remedy)
    return warned(f"cannot find the directory {path}; the first start creates it", f"if it should exist, {remedy}")


def judge_credentials(
    error: TierdError | None,
    source: str,
    unit_variables: Collection[str] | None,
    environment_file: Path | None = None,
    remedies: Remedies = S3_REMEDIES,
) -> Result:
    """Judge the outcome of the first request to the bucket.

    *source* is the store's name for where it found the credentials. *unit_variables* is None if there is no unit.
    """
    if error is None or (isinstance(error, AccessRefused) and error.denied):
        found = f"the server accepts the credentials from {_SOURCES.get(source, source)}"
        variables = _PERSONAL_SOURCES.get(source)
        if unit_variables is not None and variables is not None and variables.isdisjoint(unit_variables):
            return warned(f"{found}, which the service does not get", "put them in the unit's EnvironmentFile")
        return passed(found)
    if isinstance(error, AccessRefused):
        remedy = remedies.credentials
        if environment_file is not None and source != "explicit":
            remedy = f"check the {remedies.variables} variables in {environment_file}"
            remedy += " and in this shell" * (source in ("env", CONNECTION_STRING, SAS_TOKEN))
        return failed(str(error), "correct the clock" if error.is_clock_skewed else remedy)
    return blocked_by("bucket")


def judge_clock(local_ms: int, server_ms: int | None, *, is_shared: bool = False) -> Result:
    if server_ms is None:
        return not_checked("the server has not reported its time", "fix the connection to the bucket first")
    skew_ms = abs(local_ms - server_ms)
    if skew_ms <= WARN_SKEW_MS and is_shared:
        return passed("the bucket's server shares this host's clock, so deletions by time wait after a jump")
    if skew_ms <= WARN_SKEW_MS:
        return passed(f"within {skew_ms // 1000 + 1} s of the bucket's server")
    found = f"{skew_ms // 1000} s {'ahead of' if local_ms > server_ms else 'behind'} the bucket's server"
    remedy = "synchronize both clocks with NTP"
    if skew_ms > CLOCK_LIMIT_MS:
        return failed(f"{found}, which suspends eviction and deletion", remedy)
    return warned(found, remedy)


def check_owner(bucket: Bucket, state: StoredState, *, cluster_id: str | None, has_partitions: bool) -> Result:
    """Apply startup's rules for who may use the bucket. *cluster_id* is that of the Kafka cluster, if it is known."""
    settings = state.settings
    try:
        found = read_archive(bucket.store, bucket.keys)
        check_archive(found, state.archive_id, bucket.url)
        if mode_of(settings).follows_cluster:
            require_unclaimed(bucket)
        elif mode_of(settings).owns_logs:
            _require_own_claim(bucket, state, found, has_partitions=has_partitions)
        if mode_of(settings).has_source and found is not None:
            if cluster_id is None:
                return not_checked("the id of the Kafka cluster is unknown", "fix the Kafka checks first")
            if mode_of(settings).follows_cluster:
                require_same_cluster(bucket, found, cluster_id)
            else:
                require_source_cluster(bucket.url, found.kafka_cluster or cluster_id, cluster_id)
    except StartRefused as error:
        return failed(str(error), "if this is another installation's archive, correct remote.url")
    if found is not None:
        owner = "belongs to this installation" if mode_of(settings).writes_bucket else "can be served"
        return passed(f"archive {found.archive_id} in {bucket.url} {owner}")
    if next(list_topics(bucket), None) is not None:
        return passed(f"{bucket.url} has segments, and no other tierd has written to it")
    if not mode_of(settings).writes_bucket:
        return warned(f"{bucket.url} holds no archive", advise_on_empty_location(bucket.url))
    return passed(f"{bucket.url} holds no archive yet; the first start creates one")


def _require_own_claim(bucket: Bucket, state: StoredState, found: Archive | None, *, has_partitions: bool) -> None:
    newest = claims.read_newest_claim(bucket.store, bucket.keys)
    made = [] if newest is None else [newest]
    if mode_of(state.settings).mirrors_cluster:
        require_mirror_archive(bucket, found, made)
    else:
        require_no_mirror(bucket, made)
    if newest is not None:
        holder = select_holder(state.holder, _read_directory_ids(state.settings.data_dirs))
        own = None if holder is None else new_identity(*holder).holder
        if own is None or claims.is_foreign(newest, own):
            raise foreign_claim_error(bucket, newest, own, has_partitions=has_partitions)
    else:
        require_no_watch_nodes(bucket, has_partitions=has_partitions)
    if state.archive_id is None and not has_partitions:
        require_no_archive(bucket, found)


def _read_directory_ids(paths: Iterable[Path]) -> dict[Uuid, Path]:
    found = {}
    for path in paths:
        with suppress(OSError, CorruptFile):  # startup takes such a directory offline
            if (meta := read_identity(path)) is not None and meta.directory_id is not None:
                found[meta.directory_id] = path
    return found


def judge_lifecycle(config: BucketConfig, prefix: str, settings: Settings) -> Result:
    unchecked = find_unchecked_rules(config, config.rules_for_archive(prefix))
    return add_not_checked(_judge_known_rules(config, prefix, settings), unchecked)


def _judge_known_rules(config: BucketConfig, prefix: str, settings: Settings) -> Result:
    warnings = list(harmful_rule_warnings(config, prefix))
    if mode_of(settings).writes_bucket:
        warnings += writer_rule_warnings(config, prefix)
    if any(expiration_warnings(config, prefix)):
        return failed("; ".join(warnings), "remove the expiration, and use tierd's retention settings instead")
    if warnings:
        return warned("; ".join(warnings), "change the rules or the setting, unless this is intended")
    return passed("no lifecycle rule expires objects of this archive or moves its metadata")


def judge_versioning(config: BucketConfig, prefix: str, settings: Settings) -> Result:
    unchecked = [*find_unchecked_versioning(config), *find_unversioned_patterns(config, prefix)]
    if not config.lists_versions:
        unchecked.append(UNREADABLE_VERSIONS)
    return add_not_checked(_judge_known_versioning(config, prefix, settings), unchecked)


def _judge_known_versioning(config: BucketConfig, prefix: str, settings: Settings) -> Result:
    if not config.versioning and not config.lock:
        return passed("the bucket keeps no old versions")
    found = "; ".join(versioning_warnings(config, prefix))
    if config.lock:
        return warned(found, "remove the bucket's default retention, unless this is intended")
    has_nothing_to_advise = not config.lists_versions  # the note on the listing has the only remedy that works
    if has_nothing_to_advise or settings.remote.sweep_versions or expires_old_versions(config, prefix):
        return passed(found)
    remedy = "set remote.sweep.versions=true, or add an ExpiredObjectDeleteMarker and NoncurrentVersionExpiration rule"
    if any(rule.keeps_newest_versions for rule in config.rules_for_archive(prefix)):
        remedy += " without NewerNoncurrentVersions, which keeps the only version of each deleted object"
    return warned(found, remedy)
