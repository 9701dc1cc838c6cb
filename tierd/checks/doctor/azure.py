"""The checks of a container in Azure Blob Storage."""

import secrets
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from tierd.checks.doctor.bucket import UNSEEN_CLASS, Remedies, ServerChecklist, find_wal_object, judge_wal
from tierd.checks.doctor.results import (
    NEEDS_WRITES,
    Result,
    add_not_checked,
    blocked_by,
    failed,
    judge_expiry,
    not_checked,
    passed,
    warned,
)
from tierd.config.modes import mode_of, writes_wal
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused, NotFound, RequestRefused
from tierd.remote.features.bucket_config import AZURE_TAG_PERMISSION, advise_on_denied_tag
from tierd.remote.features.not_checked import unknown_protection
from tierd.remote.features.server import Protection
from tierd.remote.object_keys import PROBE_PREFIX, ObjectKind
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.tiering.costs.report import find_azure_billing

if TYPE_CHECKING:
    from tierd.remote.stores.azure.store import AzureStore  # noqa: F401

_BODY = b"tierd doctor\n"
_READER = "assign the role Storage Blob Data Reader, or use a SAS token with the permissions rl"
_WRITER = "assign the role Storage Blob Data Contributor, or use a SAS token with the permissions rwdl"
_LIFECYCLE = not_checked(
    "the blob service does not report lifecycle management rules", "check that no rule deletes or archives this prefix"
)
_PROTECTION_REMEDIES = {
    "soft delete": "turn it off, unless it is acceptable that `tierd erase` completes only after that time",
    "versioning": "turn it off, or add a lifecycle rule that deletes previous versions: tierd does not",
    "immutability": "remove it: tierd must replace and delete blobs",
}


class AzureChecklist(ServerChecklist["AzureStore"]):
    _REMEDIES = Remedies(
        connection="check remote.url, remote.azure.account.url, and the network and proxy to the account",
        location="check remote.url and remote.azure.account.url",
        credentials="give this command the service's AZURE_* variables",
        variables="AZURE_*",
    )
    _SERVER_REMEDY = "check the storage account and the network"
    _may_read = False
    _may_write = False
    _protection: Protection
    _probe_blob: ObjectInfo | None = None
    """As a listing showed it, with the account's default tier."""

    def _list_first_key(self) -> str | None:
        return next((info.key for info in self._store.list(self._bucket.keys.prefix)), None)

    def _later_checks(self, check_owner: Callable[[Bucket], Result]) -> dict[str, Callable[[], Result]]:
        checks: dict[str, Callable[[], Result]] = {"lifecycle": lambda: _LIFECYCLE, "read": self._check_read}
        if self._is_open and (expiry_ms := self._store.token_expiry_ms) is not None:
            checks["sas token"] = lambda: judge_expiry(
                "the SAS token", expiry_ms, self._clock.now_ms(), "restart tierd with a new one"
            )
        if mode_of(self._settings).writes_bucket:
            checks["write"] = self._check_write
            if self._settings.remote.tags_segments:
                checks["tags"] = self._check_tags
            checks |= {name: partial(self._check_protection, name) for name in _PROTECTION_REMEDIES}
        if writes_wal(self._settings):
            checks["wal"] = self._check_wal
        checks["archive"] = lambda: check_owner(self._bucket) if self._may_read else blocked_by("read")
        return checks

    def _check_read(self) -> Result:
        try:
            self._list_first_key()
            with suppress(NotFound):  # the server authorizes a request before it looks for the blob
                self._store.get(self._name_probe())
        except AccessRefused as error:
            return failed(str(error), _READER)
        self._may_read = True
        return passed("listing and reading blobs is allowed")

    def _check_write(self) -> Result:
        """Write only after a delete was allowed. The probe also shows whether versioning is on now."""
        store, key = self._store, self._name_probe()
        self._protection = store.read_protection(self._bucket.keys.own_folder)
        if self._dry_run:
            return NEEDS_WRITES
        if self._protection.immutability:
            return not_checked("immutability could keep the probe's blob", "see the daemon's log at startup")
        if (refusal := store.delete([key])[0].refused) is None:
            try:
                store.put(key, _BODY, crc32c=crc32c(_BODY), if_none_match=True)
                self._protection = store.read_protection(key)
                self._probe_blob = next(store.list(key), None) if self._may_read else None
            except (AccessRefused, RequestRefused) as error:
                return failed(str(error), _WRITER)
            finally:
                refusal = store.delete([key])[0].refused
        if refusal is not None:
            return failed(f"cannot write and delete {key}: {refusal}", f"{_WRITER}; remove any immutability policy")
        self._may_write = True
        return passed("writing and deleting blobs is allowed")

    def _check_tags(self) -> Result:
        if not self._may_write:
            return NEEDS_WRITES if self._dry_run else blocked_by("write")
        key = self._name_probe() + ObjectKind.LOG  # the store tags a blob by its suffix
        try:
            self._store.put(key, _BODY, crc32c=crc32c(_BODY))
        except AccessRefused as error:
            if not error.denied:
                raise
            return failed("writing a blob with an index tag is denied", advise_on_denied_tag(AZURE_TAG_PERMISSION))
        finally:
            self._store.delete([key])
        return passed("writing index tags is allowed")

    def _check_protection(self, name: str) -> Result:
        if (effect := self._protection.describe()[name]) is None:
            note = unknown_protection(name)
            return not_checked(note.reason, note.remedy)
        return warned(effect, _PROTECTION_REMEDIES[name]) if effect else passed(f"found no {name}")

    def _check_wal(self) -> Result:
        """A blob of an account without access tiers has none."""
        blob = self._probe_blob or find_wal_object(self._bucket)
        tiers = [blob.storage_class] if blob is not None and blob.storage_class else []
        result = judge_wal(self._settings, find_azure_billing(self._protection, tiers))
        return add_not_checked(result, [UNSEEN_CLASS] if blob is None else [])

    def _name_probe(self) -> str:
        """The sweep deletes such a key if this process is killed."""
        return f"{self._bucket.keys.own_folder}{PROBE_PREFIX}{secrets.token_hex(8)}-0"
