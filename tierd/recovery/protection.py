"""Finds, without the bucket, how access to a daemon's records is restricted. `config.safety` has the rules."""

from contextlib import suppress
from typing import Final

from tierd.base.errors import StartRefused, UsageError
from tierd.broker.partitions.registry import Registry
from tierd.config.bucket import NO_KEY
from tierd.config.model import Settings
from tierd.config.modes import mode_of, source_of
from tierd.config.problems import SettingProblem
from tierd.config.validation import Protection, find_refused_listeners

_HAS_ACLS: Final = "source.has.acls"
_NEEDS_LOGIN: Final = "source.needs.login"
_IS_ENCRYPTED: Final = "source.is.encrypted"


def find_protection(settings: Settings, registry: Registry | None) -> Protection:
    """Return what the connection to Kafka and the registry show. Blocking."""
    found = Protection()
    if mode_of(settings).has_source:
        from tierd.kafka_client.client_properties import has_login, load_source_properties  # own mode needs no client

        with suppress(UsageError):  # the daemon does not start with such properties
            found = Protection(source_needs_login=has_login(load_source_properties(source_of(settings))))
    if registry is None:
        return found
    return found | Protection(
        has_stored_acls=bool(registry.acls()),
        source_has_acls=bool(registry.get(_HAS_ACLS)),
        source_needs_login=bool(registry.get(_NEEDS_LOGIN)),
    )


def record_protection(registry: Registry, protection: Protection) -> None:
    """Remember the source's protection, which its records keep even if the source gives it up. Raise DiskFull."""
    for key, is_set in ((_HAS_ACLS, protection.source_has_acls), (_NEEDS_LOGIN, protection.source_needs_login)):
        if is_set and not registry.get(key):
            registry.put(key, "true")


def record_encryption(registry: Registry) -> None:
    """Remember that the logs were restored with encryption keys. Raise DiskFull."""
    registry.put(_IS_ENCRYPTED, "true")


def require_intended_plain_text(registry: Registry, settings: Settings) -> None:
    """Raise StartRefused if logs that were restored from an encrypted archive would be uploaded without a key."""
    encryption = settings.remote.encryption
    is_decided = bool(encryption.key_files) or encryption.is_turned_off
    if settings.remote.url is not None and not is_decided and registry.get(_IS_ENCRYPTED):
        raise StartRefused(
            "these logs were restored from an encrypted archive, but would be uploaded in plain text: set "
            f"remote.encryption.key.files, or remote.encryption.key.active={NO_KEY} if that is meant"
        )


def list_listener_problems(settings: Settings, registry: Registry | None) -> list[SettingProblem]:
    """Return why the daemon would leave listeners closed, except for the reasons in `settings.refusals`."""
    refusals = dict.fromkeys(find_refused_listeners(settings, find_protection(settings, registry)).values())
    return [refusal.problem for refusal in refusals if refusal not in settings.refusals]
