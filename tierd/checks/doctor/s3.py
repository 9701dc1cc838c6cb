"""The checks of an S3 bucket: each action that tierd needs, and the server's capabilities."""

import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import islice

from botocore.exceptions import ClientError

from tierd.base.clock import Clock
from tierd.checks.doctor import bucket as judgments
from tierd.checks.doctor.bucket import UNSEEN_CLASS, ServerChecklist, find_wal_object, judge_s3_wal
from tierd.checks.doctor.results import (
    NEEDS_WRITES,
    Result,
    add_not_checked,
    blocked_by,
    failed,
    not_checked,
    passed,
    warned,
)
from tierd.config.bucket import KMS
from tierd.config.model import Settings
from tierd.config.modes import mode_of, writes_wal
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused, NotFound, RequestRefused
from tierd.remote.features.bucket_config import ENCODED_TAG, READ_LOCK, S3_TAG_PERMISSION, TAG_SETTING, BucketConfig
from tierd.remote.features.not_checked import UNREADABLE_VERSIONS, NotChecked, VersionsUnreadable
from tierd.remote.features.server import ServerKind
from tierd.remote.object_keys import PROBE_PREFIX, WAL_SUFFIX, Keys
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.remote.stores.s3.capabilities import S3Features, Support
from tierd.remote.stores.s3.capability_probe import Prober
from tierd.remote.stores.s3.error_mapping import UnexplainedRefusal
from tierd.remote.stores.s3.store import PutRequest, S3Store

# --- Tests each S3 action that tierd needs, and the server's capabilities.
# A probe writes only after another has shown that the write can be undone. Its keys have a random prefix among those
# that the sweep deletes, in case the process is killed.
LIST, GET, PUT, DELETE = "s3:ListBucket", "s3:GetObject", "s3:PutObject", "s3:DeleteObject"
LIST_UPLOADS, ABORT = "s3:ListBucketMultipartUploads", "s3:AbortMultipartUpload"
LIST_VERSIONS, DELETE_VERSION = "s3:ListBucketVersions", "s3:DeleteObjectVersion"
TAG = S3_TAG_PERMISSION
_ON_BUCKET = (LIST, LIST_UPLOADS, LIST_VERSIONS)
_BODY = b"tierd doctor\n"
_RANGE_CANDIDATES = 10
_LIST_REMEDY = f"allow {LIST} without a condition on s3:prefix"
_SERVER_REMEDY = "upgrade or replace the server, or a proxy in front of it"
_SEE_DAEMON_LOG = "see the daemon's log at startup"
_WOULD_LEAVE_VERSIONS = not_checked("the probe would leave old versions", _SEE_DAEMON_LOG)


def needed_actions(settings: Settings) -> tuple[str, ...]:
    """Return the actions that the mode needs, in the order in which they must be probed."""
    if not mode_of(settings).writes_bucket:
        return LIST, GET
    versions = (LIST_VERSIONS, DELETE_VERSION) if settings.remote.sweep_versions else ()
    tags = (TAG,) if settings.remote.tags_segments else ()
    return LIST, GET, LIST_UPLOADS, *versions, DELETE, ABORT, PUT, *tags


class S3Probes:
    """The probes of one run. Methods raise RemoteUnavailable if the server fails."""

    def __init__(self, store: S3Store, keys: Keys, settings: Settings, *, dry_run: bool) -> None:
        self.config = BucketConfig()
        """Set this before the first probe that writes."""
        self._store, self._keys, self._dry_run = store, keys, dry_run
        self._settings = settings
        self._prefix = f"{keys.own_folder}{PROBE_PREFIX}{secrets.token_hex(8)}-"
        self._key = f"{self._prefix}0"
        self._allowed: dict[str, bool] = {}
        self._denial = ""
        """The server's message for the last denied action. That of AWS names the policy."""
        self._has_read_object = False
        self._obstacle: Result | None = None
        """Why no probe may write an object, whatever the permissions are."""
        self._leftovers: list[NotChecked] = []
        """Notes on old versions that a probe has left, until a result has reported them."""

    def list_first_key(self) -> str | None:
        page = next(self._store.pages(self._keys.prefix, {"MaxKeys": 1}))
        return next((entry["Key"] for entry in page.get("Contents", ())), None)

    def check_action(self, action: str) -> Result:
        """Probe one of `needed_actions`, after those that precede it there."""
        return self.add_leftovers(self._check_action(action))

    def add_leftovers(self, result: Result) -> Result:
        """Add to *result* what the probes since the last call could not remove."""
        notes, self._leftovers = self._leftovers, []
        return add_not_checked(result, notes)

    def _check_action(self, action: str) -> Result:
        if action in (PUT, TAG, DELETE, ABORT, DELETE_VERSION) and self._dry_run:
            return NEEDS_WRITES
        resource = f"arn:aws:s3:::{self._store.bucket}" + ("" if action in _ON_BUCKET else f"/{self._keys.prefix}*")
        if action == TAG:
            return self._check_tagging(resource)
        if action in (LIST_VERSIONS, DELETE_VERSION) and not self._can_read_versions():
            return not_checked(UNREADABLE_VERSIONS.reason, "turn remote.sweep.versions off")
        if action == DELETE:
            self._obstacle = self._find_versioning_obstacle()
            if self._obstacle is not None:
                return self._obstacle
        if action == PUT and not (self._may_use(DELETE) or self._may_use(ABORT)):
            return self._explain_missing(DELETE)
        if self._is_allowed(action):
            scope = " (tested only with a missing key)" if action == GET and not self._has_read_object else ""
            return passed(f"allowed on {resource}{scope}")
        if action == GET and not self._allowed.get(LIST):
            return blocked_by(LIST)  # without it, a missing key is also denied
        needs_key = action in (GET, PUT) and self._settings.remote.s3.sse.mode in KMS
        kms = ", and kms:GenerateDataKey and kms:Decrypt on the KMS key" if needs_key else ""
        if action == GET and self._has_read_object:
            return failed("denied for a missing key, instead of 404", _LIST_REMEDY)
        other = f"; if that is allowed, {_LIST_REMEDY}" if action == GET else ""
        return failed(f"denied on {resource}: {self._denial}", f"allow {action} on that resource{kms}{other}")

    def check_capabilities(self, clock: Clock) -> Result:
        if not mode_of(self._settings).writes_bucket:
            return self._check_ranges()
        if self._dry_run:
            return NEEDS_WRITES
        if (missing := self.find_missing(LIST, GET, DELETE, ABORT, PUT)) is not None:
            return self._explain_missing(missing)
        prober = Prober(self._store, self._prefix, clock)
        with self._purging_versions():
            report = prober.report()
        is_usable = report.usable and report.multipart
        result = judge_capabilities(prober.table(), self._store.features, self._settings, is_usable=is_usable)
        return self.add_leftovers(result)

    def upload_like_wal(self) -> ObjectInfo | None:
        """Write and delete an object that gets the WAL's storage class. Return None if no probe may write."""
        if self.find_missing(LIST, DELETE, PUT) is not None:
            return None
        key = self._key + WAL_SUFFIX
        request = PutRequest(key, _BODY, crc32c(_BODY))
        with self._purging_versions():
            try:
                self._store.send_put(request, _portable(self._store.features), confirm_conflict=False)
                return next(self._store.list(key), None)
            finally:
                self._store.delete([key])

    @property
    def may_purge(self) -> bool:
        """False if a probe has found that listing or deleting versions is denied."""
        return all(self._allowed.get(action, True) for action in (LIST_VERSIONS, DELETE_VERSION))

    def find_missing(self, *actions: str) -> str | None:
        """Return the first of *actions* that is not known to be allowed."""
        return next((action for action in actions if not self._may_use(action)), None)

    def _may_use(self, action: str) -> bool:
        return self._allowed.get(action, False) and not self._is_obstructed(action)

    def _is_obstructed(self, action: str) -> bool:
        return action == DELETE and self._obstacle is not None

    def _explain_missing(self, action: str) -> Result:
        """An obstacle is no failed check that the operator could fix first, so it is repeated."""
        return self._obstacle if self._obstacle and self._is_obstructed(action) else blocked_by(action)

    def _can_read_versions(self) -> bool:
        try:
            self._is_allowed(LIST_VERSIONS)
        except VersionsUnreadable:
            return False
        return True

    def _check_tagging(self, resource: str) -> Result:
        if (missing := self.find_missing(ABORT, PUT)) is not None:
            return self._explain_missing(missing)
        try:
            if self._is_allowed(TAG):
                return passed(f"allowed on {resource}")
        except (RequestRefused, UnexplainedRefusal) as error:
            return failed(f"the server rejects tags: {error.message}", f"turn {TAG_SETTING} off")
        remedy = f"allow {TAG} on that resource, or turn {TAG_SETTING} off"
        return failed(f"denied on {resource}: {self._denial}", remedy)

    def _check_ranges(self) -> Result:
        """Test the only capability that a reader needs, on an existing object."""
        if (missing := self.find_missing(LIST, GET)) is not None:
            return self._explain_missing(missing)
        for info in islice(self._store.list(self._keys.prefix), _RANGE_CANDIDATES):
            try:
                self._store.get(info.key, 1, 2)
            except (NotFound, RequestRefused) as error:  # deleted meanwhile, too short, or in Glacier
                if isinstance(error, RequestRefused) and error.code == "NoRange":
                    return failed(error.message, _SERVER_REMEDY)
            else:
                return passed("range requests work")
        return not_checked("found no object to read a range of", "run again when the archive has data")

    def _is_allowed(self, action: str) -> bool:
        requests: dict[str, Callable[[], object]] = {
            LIST: self.list_first_key,
            GET: self._get,
            LIST_UPLOADS: lambda: next(self._store.list_uploads(self._keys.prefix), None),
            LIST_VERSIONS: lambda: next(self._store.list_versions(self._prefix), None),
            DELETE_VERSION: lambda: self._delete(VersionId="null"),
            DELETE: self._delete,
            ABORT: self._abort,
            PUT: self._put,
            TAG: self._tag,
        }
        if action not in self._allowed:
            try:
                with suppress(NotFound):  # the server authorizes a request before it looks for the object
                    requests[action]()
            except AccessRefused as error:
                if not error.denied:
                    raise
                cause = error.__cause__
                self._denial = cause.response["Error"].get("Message", "") if isinstance(cause, ClientError) else ""
                self._allowed[action] = False
            else:
                self._allowed[action] = True
        return self._allowed[action]

    def _get(self) -> None:
        if self._allowed.get(LIST) and (key := self.list_first_key()) is not None:
            with suppress(NotFound, RequestRefused):  # deleted meanwhile, empty, or in Glacier
                self._store.get(key, 0, 1)
                self._has_read_object = True
        self._store.get(self._key)

    def _delete(self, **version: str) -> None:
        with self._purging_versions(), suppress(NotFound):
            self._store.retried(self._key, self._store.client.delete_object, Key=self._key, **version)

    def _abort(self) -> None:
        """Abort an upload that does not exist and then, if uploads may be created, one that does."""
        with suppress(RequestRefused):  # the id is malformed for this server
            self._store.abort_upload(self._key, secrets.token_hex(16))
        try:
            upload = self._store.create_upload(self._key, None, _portable(self._store.features))
        except AccessRefused as error:
            if not error.denied:
                raise
            return
        upload.abort()

    def _put(self) -> None:
        features = _portable(self._store.features)
        if not self._may_use(DELETE):  # creating an upload needs the same permission
            self._store.create_upload(self._key, None, features).abort()
            return
        self._store.send_put(PutRequest(self._key, _BODY, crc32c(_BODY)), features, confirm_conflict=False)
        self._delete()

    def _tag(self) -> None:
        """An upload that is aborted leaves no version, so this also works under Object Lock."""
        store = self._store
        response = store.retried(self._key, store.client.create_multipart_upload, Key=self._key, Tagging=ENCODED_TAG)
        store.abort_upload(self._key, response["UploadId"])

    def _find_versioning_obstacle(self) -> Result | None:
        """Return why a probe would leave an object version or a delete marker behind, or None."""
        if self.config.lock:
            return not_checked("Object Lock would keep the probe's objects", _SEE_DAEMON_LOG)
        if READ_LOCK in self.config.unread and self.config.versioning != "":  # Object Lock requires versioning
            return not_checked("Object Lock may keep the probe's objects", f"allow {READ_LOCK} on the bucket")
        hides_versions = not self.config.lists_versions or (self.config.versioning and not self._can_read_versions())
        if hides_versions:
            return _WOULD_LEAVE_VERSIONS
        if self.config.versioning and not (self._is_allowed(LIST_VERSIONS) and self._is_allowed(DELETE_VERSION)):
            return not_checked("the probe would leave old versions", f"allow {LIST_VERSIONS} and {DELETE_VERSION}")
        return None

    @contextmanager
    def _purging_versions(self) -> Iterator[None]:
        """Afterwards, delete the versions and delete markers of this run's keys."""
        try:
            yield
        finally:
            if self.config.versioning != "":
                self._purge_versions()

    def _purge_versions(self) -> None:
        """The listing of an empty bucket may not show that it is unreadable, so a probe can be the first to see it."""
        try:
            found = [version for key in self._store.list_versions(self._prefix) for version in key]
            self._store.delete_versions([(version.key, version.version_id) for version in found])
        except VersionsUnreadable as error:
            if error.may_hide_versions(is_versioned=self.config.versioning is not None):
                self._obstacle = _WOULD_LEAVE_VERSIONS
                reason = f"the probe has left old versions under {self._prefix}, which tierd cannot list"
                self._leftovers = [NotChecked(reason, UNREADABLE_VERSIONS.remedy)]
        except AccessRefused, RequestRefused:
            pass  # only if it is unknown whether there are versions


def _portable(features: S3Features) -> S3Features:
    """Use only Content-MD5, which every server accepts."""
    return replace(features, put_checksums=False, put_md5=True, part_checksums=False)


def judge_capabilities(
    table: Sequence[tuple[str, bool, str]], features: S3Features, settings: Settings, *, is_usable: bool
) -> Result:
    """Judge the result of the capability probe. *is_usable* means that ranges and multipart uploads work."""
    missing = "; ".join(f"no {name}: {consequence}" for name, is_supported, consequence in table if not is_supported)
    if not missing:
        return passed("conditional writes, checksums, range requests, multipart uploads and deletes work")
    conditions = {features.if_none_match, features.if_match}
    if mode_of(settings).follows_cluster and conditions != {Support.ENFORCED}:
        return failed(missing, "use a server with conditional writes, which watch mode requires")
    if Support.REJECTED in conditions and not settings.remote.s3.allow_unconditional_writes:
        return failed(missing, "if only one tierd will ever write there, set remote.s3.allow.unconditional.writes=true")
    if is_usable:
        return warned(missing, f"{_SERVER_REMEDY}, unless this is acceptable")
    return failed(missing, _SERVER_REMEDY)


# --- The order of the checks of an S3 bucket.
class S3Checklist(ServerChecklist[S3Store]):
    _REMEDIES = judgments.S3_REMEDIES
    _SERVER_REMEDY = "check the server and its log, the network, and the remote.s3 settings"
    _probes: S3Probes

    def _list_first_key(self) -> str | None:
        self._probes = S3Probes(self._store, self._bucket.keys, self._settings, dry_run=self._dry_run)
        return self._probes.list_first_key()

    def _later_checks(self, check_owner: Callable[[Bucket], Result]) -> dict[str, Callable[[], Result]]:
        checks: dict[str, Callable[[], Result]] = {"lifecycle": self._check_lifecycle}
        if mode_of(self._settings).writes_bucket:
            checks["versioning"] = self._check_versioning
        for action in needed_actions(self._settings):
            checks[action] = partial(self._check_action, action)
        checks["capabilities"] = lambda: self._probes.check_capabilities(self._clock)
        if writes_wal(self._settings):
            checks["wal"] = lambda: self._probes.add_leftovers(self._check_wal())
        checks["archive"] = partial(self._check_owner, check_owner)
        return checks

    def _check_lifecycle(self) -> Result:
        self._probes.config = self._store.facts()
        return judgments.judge_lifecycle(self._probes.config, self._bucket.keys.prefix, self._settings)

    def _check_versioning(self) -> Result:
        return judgments.judge_versioning(self._probes.config, self._bucket.keys.prefix, self._settings)

    def _check_wal(self) -> Result:
        config, folder = self._probes.config, self._bucket.keys.wal_folder
        judge = partial(judge_s3_wal, self._settings, config, folder, may_purge=self._probes.may_purge)
        is_always_standard = config.server in (ServerKind.AWS, ServerKind.MINIO)
        if is_always_standard:
            return judge()
        uploaded = self._probes.upload_like_wal() or find_wal_object(self._bucket)
        if uploaded is None or uploaded.storage_class is None:
            return add_not_checked(judge(), [UNSEEN_CLASS])
        return judge(uploaded.storage_class)

    def _check_action(self, action: str) -> Result:
        return self._probes.check_action(action)

    def _check_owner(self, check_owner: Callable[[Bucket], Result]) -> Result:
        missing = self._probes.find_missing(LIST, GET)
        return check_owner(self._bucket) if missing is None else blocked_by(missing)
