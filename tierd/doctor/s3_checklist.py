"""The order of the checks of an S3 bucket."""

from collections.abc import Callable
from functools import partial

from tierd.config.modes import mode_of, writes_wal
from tierd.doctor import bucket as judgments
from tierd.doctor.results import Result, add_not_checked, blocked_by
from tierd.doctor.s3_probes import GET, LIST, S3Probes, needed_actions
from tierd.doctor.server_checklist import ServerChecklist
from tierd.doctor.wal import UNSEEN_CLASS, find_wal_object, judge_s3_wal
from tierd.remote.features.server import ServerKind
from tierd.remote.s3.store import S3Store
from tierd.remote.store_factory import Bucket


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
