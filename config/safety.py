"""Finds the settings that would expose records, and turns off what is unsafe (`problems.Refusal`).

Whether a listener is safe also depends on the `Protection` of the records that it serves. The daemon finds that in its
registry, its connection to Kafka and the bucket (`tierd.daemon.listener_guard`), and applies the same rules to it.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from tierd.config.encryption import NO_KEY
from tierd.config.listeners import Endpoint
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.problems import Refusal, SettingProblem, quote_value, with_variable

ACTIVE_KEY = "remote.encryption.key.active"


@dataclass(frozen=True, slots=True, kw_only=True)
class Protection:
    """How access to a daemon's records is restricted. Their *source* is the cluster or daemon that they came from."""

    has_stored_acls: bool = False
    source_has_acls: bool = False
    source_needs_login: bool = False

    def __or__(self, other: Protection) -> Protection:
        return Protection(
            has_stored_acls=self.has_stored_acls or other.has_stored_acls,
            source_has_acls=self.source_has_acls or other.source_has_acls,
            source_needs_login=self.source_needs_login or other.source_needs_login,
        )


UNPROTECTED = Protection()


def apply_safety_rules(settings: Settings, sources: Mapping[str, str]) -> Settings:
    """Return *settings* with their refusals added. The daemon turns off what they refuse of its listeners."""
    refusals = [*_check_keys(settings), *dict.fromkeys(find_refused_listeners(settings, UNPROTECTED).values())]
    if settings.http.is_refused:
        why = "reachable from other machines without authentication: set http.allow.anonymous=true to allow this"
        problem = with_variable(SettingProblem("http.address", quote_value(settings.http.address), why), sources)
        refusals.append(Refusal(problem, "HTTP serves only the status in /health"))
    return settings.model_copy(update={"refusals": (*settings.refusals, *refusals)})


def find_refused_listeners(settings: Settings, protection: Protection) -> dict[str, Refusal]:
    """Return the listeners that must stay closed, by name. Several can have the same refusal."""
    found = {name: _check_listener(settings, name, item, protection) for name, item in settings.endpoints.items()}
    return {name: refusal for name, refusal in found.items() if refusal is not None}


def _check_listener(settings: Settings, name: str, listener: Endpoint, protection: Protection) -> Refusal | None:
    cause = None if listener.authenticates or listener.allow_anonymous else _find_need_for_login(settings, protection)
    table = settings.find_listener_table(name)
    remedy = f"set {table}.security.protocol to SASL_SSL or SASL_PLAINTEXT, or set {table}.allow.anonymous=true"
    if settings.access.authorizer is None:
        also = "" if cause is None else f"; also {remedy}"
        if settings.access.super_users:
            return _require_authorizer("super.users is set", also)
        if protection.has_stored_acls:
            return _require_authorizer("the state directory has ACLs", also)
        if protection.source_has_acls and listener.authenticates:
            return _require_authorizer("the source of the records has ACLs", also)
    if cause is None:
        return None
    remove = "remove the listener, " if mode_of(settings).has_source else ""
    why = f"{cause}, but every user who can connect here could read them: {remove}{remedy} to allow this"
    return Refusal(SettingProblem(f"{table}.address", quote_value(listener.address), why), "this listener is closed")


def _find_need_for_login(settings: Settings, protection: Protection) -> str | None:
    """Own mode's clients give it their records in plain text, so its keys say nothing about who may connect."""
    if protection.source_needs_login:
        return "the source of the records needs a login"
    if protection.source_has_acls:
        return "the source of the records has ACLs"
    if settings.remote.encryption.key_files and not mode_of(settings).accepts_writes:
        return "the archived records are encrypted"
    return None


def _require_authorizer(cause: str, also: str) -> Refusal:
    why = f"required because {cause}: set it to true to enforce ACLs, or to false to let every client do everything"
    return Refusal(SettingProblem("authorizer.enable", None, why + also), "the listeners that need it are closed")


def _check_keys(settings: Settings) -> Iterator[Refusal]:
    encryption = settings.remote.encryption
    if mode_of(settings).writes_bucket and encryption.active is None and len(encryption.key_files) > 1:
        why = f"required with several key files: name the key for new data ({', '.join(encryption.ids)}), or {NO_KEY}"
        yield Refusal(SettingProblem(ACTIVE_KEY, None, why), f"new data is encrypted with {encryption.writer_key}")
