"""Read-only checks of the bucket: credentials, clock, ownership and configuration."""

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, cast

from tierd.base.clock import Clock
from tierd.base.clock_guard import CLOCK_LIMIT_MS
from tierd.base.errors import CorruptFile, RemoteUnavailable, StartRefused, TierdError
from tierd.base.files import path_exists
from tierd.base.ids import Uuid
from tierd.broker.partitions.registry import Registry
from tierd.checks.doctor.results import Result, Runner, add_not_checked, blocked_by, failed, not_checked, passed, warned
from tierd.config.bucket import CONNECTION_STRING, FROZEN, SAS_TOKEN
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.state_files import REGISTRY
from tierd.config.topic_settings import GIB
from tierd.config.units import show_ms
from tierd.daemon import registry_state
from tierd.daemon.registry_state import new_identity, select_holder
from tierd.daemon.remote_binding import apply_stored_remote, read_catalog_value
from tierd.daemon.startup.data_directories import known_directories
from tierd.reader.catalog.catalog import ARCHIVE_ID, OFFERED_ARCHIVE_ID
from tierd.reader.listing.folders import list_topics
from tierd.remote.errors import AccessRefused, BucketMissing
from tierd.remote.features.bucket_config import (
    BucketConfig,
    expiration_warnings,
    expires_old_versions,
    find_unchecked_rules,
    find_unchecked_versioning,
    find_unversioned_patterns,
    harmful_rule_warnings,
    keeps_delete_markers,
    versioning_warnings,
    writer_rule_warnings,
)
from tierd.remote.features.not_checked import UNREADABLE_VERSIONS, NotChecked
from tierd.remote.features.server import MIN_BILLED_DAYS
from tierd.remote.format import claims
from tierd.remote.format.claims import Archive, check_archive, read_archive
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket, advise_on_empty_location, parse_location
from tierd.status.text import money
from tierd.storage.fs.database import DatabaseDamaged
from tierd.storage.fs.node_and_topic_ids import read_identity
from tierd.tiering.costs.report import STANDARD, DeletedBilling, find_s3_billing, storage_price
from tierd.tiering.startup.owner_check import (
    foreign_claim_error,
    require_mirror_archive,
    require_no_archive,
    require_no_mirror,
    require_no_watch_nodes,
    require_source_cluster,
)
from tierd.watch.bucket_owner_check import require_same_cluster, require_unclaimed

if TYPE_CHECKING:
    from tierd.remote.stores.azure.store import AzureStore
    from tierd.remote.stores.s3.store import S3Store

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
    if state.archive_id is None:
        # A first start may have begun meanwhile. It stores its ids locally before it writes them to the bucket.
        state = read_stored_state(state.settings)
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
    is_offered = found is not None and found.archive_id == state.offered_archive_id
    if state.archive_id is None and not is_offered and not has_partitions:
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


class ServerChecklist[Store: "AzureStore | S3Store"](ABC):
    """The first checks of a bucket on a server: connection, credentials and clock.

    *unit_variables* are the names of the variables that the service's unit sets, or None without a unit.
    """

    _REMEDIES: Remedies
    _SERVER_REMEDY: str
    _bucket: Bucket
    _store: Store
    """Both are set by the first check, and the later ones run only if it succeeds."""

    def __init__(
        self,
        settings: Settings,
        open_bucket: Callable[[], Bucket],
        unit_variables: Collection[str] | None,
        clock: Clock,
        *,
        dry_run: bool,
        environment_file: Path | None,
    ) -> None:
        self._settings, self._open_bucket, self._unit_variables = settings, open_bucket, unit_variables
        self._clock, self._dry_run, self._environment_file = clock, dry_run, environment_file
        self._is_open = False
        self._first_error: TierdError | None = RemoteUnavailable("no response")

    def run(self, runner: Runner, check_owner: Callable[[Bucket], Result]) -> None:
        try:
            runner.run("bucket", self._connect, self._REMEDIES.connection)
            store, error = self._store if self._is_open else None, self._first_error
            source = "" if store is None else store.credential_source
            blocker = None
            credentials = judge_credentials(error, source, self._unit_variables, self._environment_file, self._REMEDIES)
            if not runner.report("credentials", credentials):
                blocker = "credentials" if isinstance(error, AccessRefused) else "bucket"
            is_shared = store is not None and store.shares_host_clock
            clock = judge_clock(self._clock.now_ms(), store.now_ms() if store else None, is_shared=is_shared)
            runner.report("clock", clock if clock.checked or blocker is None else blocked_by(blocker))
            runner.run_in_turn(self._later_checks(check_owner), self._SERVER_REMEDY, blocker)
        finally:
            if self._is_open:
                self._store.close()

    @abstractmethod
    def _list_first_key(self) -> str | None:
        """Send the first request."""

    @abstractmethod
    def _later_checks(self, check_owner: Callable[[Bucket], Result]) -> dict[str, Callable[[], Result]]: ...

    def _connect(self) -> Result:
        """Opening the store is part of the check, because looking for credentials can involve the network."""
        self._bucket = bucket = self._open_bucket()
        self._store, self._is_open = cast(Store, bucket.store), True
        try:
            self._list_first_key()
            self._first_error = None
        except TierdError as error:
            self._first_error = error
        endpoint, has_responded = self._store.endpoint_url, self._store.now_ms() is not None
        return judge_connection(bucket.url, endpoint, self._first_error, self._REMEDIES, has_responded=has_responded)


# --- What earlier runs recorded in the state directory. It is read without writing, even to the databases' WAL files.
@dataclass(frozen=True, slots=True)
class StoredState:
    """The defaults describe a state directory that was never used."""

    settings: Settings
    """The given settings, completed by the stored bucket URL and connection settings."""
    mode: str | None = None
    archive_id: Uuid | None = None
    offered_archive_id: Uuid | None = None
    holder: tuple[Uuid, int] | None = None
    data_dirs: Mapping[str, Path | None] = field(default_factory=dict)
    """The last path of each data directory, by id."""
    source_cluster_id: str | None = None


def read_stored_state(settings: Settings) -> StoredState:
    """Raises TierdError or OSError if the registry cannot be read."""
    with Registry.open_read_only(settings.state_dir / REGISTRY) as registry:
        if registry is None:
            return StoredState(settings)
        return StoredState(
            apply_stored_remote(registry, settings),
            registry_state.stored_mode(registry),
            registry_state.archive_id(registry) or _read_catalog_id(settings, ARCHIVE_ID),
            _read_catalog_id(settings, OFFERED_ARCHIVE_ID),
            registry_state.stored_holder(registry),
            known_directories(registry),
            registry_state.source_cluster_id(registry),
        )


def _read_catalog_id(settings: Settings, key: str) -> Uuid | None:
    path = settings.state_dir / mode_of(settings).catalog_file
    try:
        value = read_catalog_value(path, key) if path_exists(path) else None
    except DatabaseDamaged:
        return None  # startup rebuilds the catalog
    return None if value is None else Uuid.parse(value)


# --- Judges the write-ahead log: whether it is on, what it costs in this bucket, and which lifecycle rules affect it.
UNSEEN_CLASS = NotChecked(
    "no upload has shown the default storage class, which the write-ahead log gets",
    "run this again once tierd has records",
)
_OFF = "off: records are lost with the host until their segment is uploaded; remote.wal.interval.ms is 0"
_BRIEF_DAYS = 2
"""The daily sweep purges old versions within this time, so such a retention is no reason to warn."""
_PRICE_REMEDY = (
    f"keep deleted objects for at most {_BRIEF_DAYS} days, accept the price, or turn the WAL off "
    "(docs/operate/disks.md)"
)
_CLASS_REMEDY = "use a default storage class without a minimum duration"
_EXAMPLE_GIB_PER_DAY = 100
_EXAMPLE_DAYS = 30
_LISTED_OBJECTS = 1000


def judge_wal(settings: Settings, billing: DeletedBilling | None = None) -> Result:
    if (interval_ms := settings.remote.wal_interval_ms) is None:
        return passed(_OFF)
    billing = billing or DeletedBilling()
    found = f"on: new records are uploaded every {show_ms(interval_ms)}"
    if billing.duration is None:
        return add_not_checked(passed(found), billing.not_checked)
    prices = settings.prices
    known_days = billing.find_billed_days(settings.remote.sweep_interval_ms)
    days = _EXAMPLE_DAYS if known_days is None else known_days
    cost = storage_price(prices, days * _EXAMPLE_GIB_PER_DAY * GIB, billing.longest_billed_class)
    effect = f"every {days} days of it add" if known_days is None else "that adds"
    detail = (
        f"{found}; its deleted objects are billed {billing.duration}; records are stored twice for that time, and at "
        f"{_EXAMPLE_GIB_PER_DAY} GiB a day, {effect} {money(cost)} {prices.currency} a month"
    )
    if days <= _BRIEF_DAYS:
        return add_not_checked(passed(detail), billing.not_checked)
    remedy = _PRICE_REMEDY if billing.longest_billed_class is None else f"{_CLASS_REMEDY}, {_PRICE_REMEDY}"
    return add_not_checked(warned(detail, remedy), billing.not_checked)


def judge_s3_wal(
    settings: Settings, config: BucketConfig, folder: str, storage_class: str = STANDARD, *, may_purge: bool = True
) -> Result:
    """Judge the cost of the write-ahead log in S3, and the lifecycle rules that apply to it.

    *folder* is the key prefix of the objects, and *storage_class* the class that a new one gets. *may_purge* is False
    if the sweep lacks a permission that it needs to purge old versions.
    """
    sweeps_versions = may_purge and settings.remote.sweep_interval_ms > 0
    billing = find_s3_billing(config, folder, [storage_class], sweeps_versions=sweeps_versions)
    result = judge_wal(settings, billing)
    warnings = list(_find_rule_warnings(config, folder))
    remedies = [f"exclude {folder!r} from these actions"] if warnings else []
    is_purged = sweeps_versions and config.lists_versions
    if settings.remote.wal_interval_ms is not None and not is_purged and keeps_delete_markers(config, folder):
        warnings.append("each deleted object leaves a delete marker, and these slow down every start and restore")
        remedies.append(f"give {folder!r} a rule with NoncurrentVersionExpiration and ExpiredObjectDeleteMarker")
    if not may_purge and config.versioning and (warnings or result.remedy):
        remedies.append("to let the sweep purge instead, allow s3:ListBucketVersions and s3:DeleteObjectVersion")
    if not remedies:
        return result
    return warned("; ".join([result.detail, *warnings]), "; ".join(filter(None, [*remedies, result.remedy])))


def find_wal_object(bucket: Bucket) -> ObjectInfo | None:
    """Return an object whose storage class stands in for that of a probe. Raises RemoteUnavailable."""
    try:
        listed = islice(bucket.store.list(bucket.keys.wal_folder), _LISTED_OBJECTS)
        return max(listed, key=lambda info: info.modified_ms, default=None)
    except AccessRefused as error:
        if not error.denied:
            raise
        return None


def _find_rule_warnings(config: BucketConfig, folder: str) -> Iterator[str]:
    """The objects can have any size."""
    for rule in config.rules_for_folder(folder):
        if rule.has_unknown_scope:
            continue
        name = f"lifecycle rule {rule.name!r}"
        if rule.expires:
            yield f"{name} expires its objects, which after the loss of the host have the only copy of recent records"
        for storage_class in rule.moves_to:
            yield f"{name} moves its objects to {_describe_class(storage_class)}"
        for storage_class in rule.moves_old_versions_to if config.versioning != "" else ():
            yield f"{name} moves its old versions to {_describe_class(storage_class)}"


def _describe_class(name: str) -> str:
    minimum = f" and at least {MIN_BILLED_DAYS[name]} days" if name in MIN_BILLED_DAYS else ""
    unreadable = ", and where a recovery cannot read them" if name in FROZEN else ""
    return f"{name}, which bills a transition{minimum} for each{unreadable}"
