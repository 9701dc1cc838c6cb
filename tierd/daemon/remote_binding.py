"""The bucket that a state directory belongs to, and the stored settings for connecting to it.

Every start records its URL in the registry. The URL is binding only once the bucket has been claimed, so a mistyped
one can be corrected. Only `tierd relocate` changes a binding URL.
"""

import json
import logging
import os
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tierd.base.errors import StartRefused, WrongStartOptions
from tierd.base.files import path_exists
from tierd.broker.partitions.registry import Registry
from tierd.config.bucket import CONNECTION_STRING, read_account_url
from tierd.config.model import RemoteSettings, Settings
from tierd.config.modes import mode_of
from tierd.config.problems import without_credentials
from tierd.config.state_files import CATALOG, REGISTRY
from tierd.config.times import describe_as_of
from tierd.config.urls import parse_bucket_url
from tierd.daemon import registry_state
from tierd.reader.catalog.catalog import ARCHIVE_ID, HELD_EPOCH
from tierd.remote.format.claims import check_archive
from tierd.remote.object_keys import OWN_FOLDER
from tierd.storage.fs.database import DatabaseDamaged, open_read_only, quarantine_database

log = logging.getLogger(__name__)

_CONNECTION, _CLAIMED = "remote.connection", "remote.claimed"
_AS_OF = "remote.as_of_ms"
_VARIABLES: Mapping[str, tuple[str, ...]] = {
    "endpoint": ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"),
    "region": ("AWS_DEFAULT_REGION", "AWS_REGION"),
    "ca_bundle": ("AWS_CA_BUNDLE",),
    "path_style": (),
}
"""The stored fields of `remote.s3`, each with the environment variables that botocore reads in its place."""
_ACCOUNT_URL = "account_url"
"""The stored field of `remote.azure`."""


@dataclass(frozen=True, slots=True)
class StoredRemote:
    url: str
    configured: Mapping[str, Any]
    """Connection settings that came from the configuration, by field name."""
    inherited: Mapping[str, Any]
    """Those that came from the environment."""

    def apply(self, remote: RemoteSettings) -> RemoteSettings:
        """Return *remote* with the stored settings as defaults, unless it names another bucket.

        Precedence: configuration, stored configuration, environment, stored environment.
        """
        if remote.url not in (None, self.url):
            return remote
        inherited = {name: value for name, value in self.inherited.items() if _from_environment(name) is None}
        stored = {**inherited, **self.configured}
        defaults = {
            name: value for name, value in stored.items() if name in _VARIABLES and getattr(remote.s3, name) is None
        }
        if (bundle := defaults.pop("ca_bundle", None)) is not None and os.path.exists(bundle):
            defaults["ca_bundle"] = Path(bundle)
        azure = remote.azure
        if azure.account_url is None and not os.environ.get(CONNECTION_STRING):  # that names the account itself
            azure = azure.model_copy(update={_ACCOUNT_URL: stored.get(_ACCOUNT_URL)})
        return remote.model_copy(update={"url": self.url, "s3": remote.s3.model_copy(update=defaults), "azure": azure})


def with_stored_remote(settings: Settings) -> Settings:
    """Return *settings* with the state directory's URL and connection settings as defaults. Nothing is written.

    Raise StartRefused if the registry is corrupt or locked, or OSError.
    """
    path = settings.state_dir / REGISTRY
    if not path_exists(path):
        return settings
    with closing(Registry.open(path)) as registry:
        return apply_stored_remote(registry, settings)


def apply_stored_remote(registry: Registry, settings: Settings) -> Settings:
    """Like `with_stored_remote`, for an open registry."""
    url, connection = registry_state.stored_remote(registry), json.loads(registry.get(_CONNECTION) or "{}")
    if url is None:
        return settings
    if connection.get("url") != url:  # an older version has recorded another URL since
        connection = {}
    stored = StoredRemote(url, connection.get("configured", {}), connection.get("inherited", {}))
    return settings.model_copy(update={"remote": stored.apply(settings.remote)})


def check_remote(registry: Registry, settings: Settings) -> None:
    """Raise StartRefused if the state directory is bound to another bucket than that of *settings*.

    If the recorded bucket was never claimed, discard what the catalog has read from it.
    """
    known, url, state_dir = registry_state.stored_remote(registry), settings.remote.url, settings.state_dir
    if known is None or known == url:
        return
    require_bound_remote(registry, settings)
    log.warning("replacing a bucket URL that was never claimed", extra={"old": known, "new": url or "none"})
    if _catalog_has(state_dir / CATALOG, ARCHIVE_ID):
        quarantine_database(state_dir / CATALOG, "before")
    registry_state.record_url(registry, None)


def require_bound_remote(registry: Registry, settings: Settings) -> None:
    """The part of `check_remote` that changes nothing."""
    known, url, state_dir = registry_state.stored_remote(registry), settings.remote.url, settings.state_dir
    if known is not None and known != url and is_bound(registry, settings):
        move = "" if url is None else f". If {url} is a complete copy of the archive, run `tierd relocate` first"
        raise WrongStartOptions(
            f"the archive of {state_dir} is in {known}, but this start was given {url or 'no --remote'}{move}. To "
            "continue that archive",
            ["--remote", known],
        )


def require_mounted(registry: Registry, settings: Settings) -> None:
    """Raise WrongBucket if a `file:` bucket that this state directory has claimed has no metadata at all.

    systemd repeats the start until the bucket is mounted. Each attempt must not load the logs first.
    """
    url = settings.remote.url
    if url is None or (location := parse_bucket_url(url)).scheme != "file":
        return
    with suppress(OSError):  # a failing file system is an outage, which does not prevent the start
        if not path_exists(Path(location.bucket) / OWN_FOLDER):
            check_archive(None, registry_state.archive_id(registry), url)


def bind_as_of(registry: Registry, settings: Settings) -> None:
    """Record the time of `--as-of`. Raise StartRefused if the state directory has served another view of the bucket.

    Its catalog, read cache and group offsets would not match this one.
    """
    stored_ms, state_dir = json.loads(registry.get(_AS_OF) or "null"), settings.state_dir
    if stored_ms == settings.as_of_ms:
        return
    if registry_state.stored_remote(registry) is not None:
        raise StartRefused(
            f"{state_dir} has served the bucket {describe_as_of(stored_ms)}: start it that way, or use another --state"
        )
    if path_exists(state_dir / CATALOG):  # from a start that was refused
        quarantine_database(state_dir / CATALOG, "before")
    registry.put(_AS_OF, json.dumps(settings.as_of_ms))


def is_bound(registry: Registry, settings: Settings) -> bool:
    """Whether the recorded bucket may ever have been claimed. A missing or corrupt catalog counts as yes."""
    mode = mode_of(settings)
    if not mode.writes_bucket or registry_state.archive_id(registry) is not None:
        return True
    if registry.get(_CLAIMED) == registry_state.stored_remote(registry):
        return True
    return (
        _catalog_has(settings.state_dir / mode.catalog_file, HELD_EPOCH if mode.owns_logs else ARCHIVE_ID) is not False
    )


def record_remote(registry: Registry, remote: RemoteSettings, *, claimed: bool) -> None:
    """Store the bucket URL and connection settings of this startup, and whether the bucket was claimed with them.

    Unconfirmed connection settings never replace those of a successful claim.
    """
    if claimed and remote.url is not None:
        store_remote(registry, remote)
        _put(registry, _CLAIMED, remote.url)
    elif remote.url is None or registry.get(_CLAIMED) != remote.url:
        store_remote(registry, remote)


def store_remote(registry: Registry, remote: RemoteSettings) -> None:
    """Store the URL and the connection settings, replacing any earlier ones."""
    configured: dict[str, object] = {}
    inherited: dict[str, object] = {}
    fields = {"s3": {name: getattr(remote.s3, name) for name in _VARIABLES}, "az": dict(remote.azure)}
    for name, value in fields.get((remote.url or "").partition(":")[0], {}).items():
        if value is not None:
            configured[name] = str(value) if isinstance(value, Path) else value
        elif (value := _from_environment(name)) is not None:
            inherited[name] = os.path.abspath(value) if name == "ca_bundle" else without_credentials(value)
    connection = {"url": remote.url, "configured": configured, "inherited": inherited}
    registry_state.record_url(registry, remote.url)
    _put(registry, _CONNECTION, json.dumps(connection))


def _put(registry: Registry, key: str, value: str) -> None:
    """Write a registry value only if it has changed, so that a restart needs no free disk space."""
    if registry.get(key) != value:
        registry.put(key, value)


def _from_environment(name: str) -> str | None:
    if name == _ACCOUNT_URL and not os.environ.get(CONNECTION_STRING):
        with suppress(ValueError):  # opening the bucket reports it
            return read_account_url(os.environ)
    return next(filter(None, map(os.environ.get, _VARIABLES.get(name, ()))), None)


def read_catalog_value(path: Path, key: str) -> str | None:
    """Read a value of an existing catalog without changing any file. Raise DatabaseDamaged, StartRefused or OSError."""
    with open_read_only(path) as db:
        if db.execute("PRAGMA user_version").fetchone() == (0,):  # a startup has only created the file
            return None
        row = db.execute("SELECT value FROM meta WHERE key = ?", (key,)).fetchone()
    return None if row is None else str(row[0])


def _catalog_has(path: Path, key: str) -> bool | None:
    """Whether the catalog has *key*, or None if the catalog is missing or corrupt."""
    try:
        return read_catalog_value(path, key) is not None if path_exists(path) else None
    except DatabaseDamaged:
        return None
