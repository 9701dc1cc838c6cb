"""Validation across settings: finds conflicts between values that are each valid on their own."""

import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import urlsplit

from tierd.base.files import is_directory
from tierd.config.bucket import CUSTOMER, FROZEN, KMS, NO_KEY, S3, Encryption
from tierd.config.listeners import Endpoint, Tls, parse_rules
from tierd.config.location_types import HostPort
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.problems import Refusal, SettingProblem, quote_value, with_variable
from tierd.config.units import show_bytes
from tierd.config.urls import parse_http_url

_HTTP_PORT = 80


def find_s3_conflicts(s3: S3) -> Iterator[SettingProblem]:
    yield from _check_sse(s3)
    for kind in ("indexes", "manifest", "documents"):
        name = getattr(s3.storage_class, kind)
        if name in FROZEN:
            why = (
                "tierd reads these objects constantly, and objects of this class must be restored before they "
                "can be read"
            )
            yield SettingProblem(f"remote.s3.storage.class.{kind}", quote_value(name), why)
    if s3.proxy is not None and s3.proxy != "none":
        yield from _check_proxy(s3.proxy)


def _check_proxy(proxy: str) -> Iterator[SettingProblem]:
    if re.match(r"(?>\w+://)?+[^:@]*:.*@", proxy):
        yield SettingProblem("remote.s3.proxy", None, "must not contain a password: put the URL in HTTPS_PROXY instead")
        return
    try:
        parse_http_url(proxy)
    except ValueError as error:
        why = f"expected a proxy URL such as http://HOST:PORT; {error}"
        yield SettingProblem("remote.s3.proxy", quote_value(proxy), why)


def _check_sse(s3: S3) -> Iterator[SettingProblem]:
    from tierd.config.warnings import check_endpoint

    sse = s3.sse
    if sse.mode == CUSTOMER and sse.customer_key_file is None:
        yield SettingProblem("remote.s3.sse.customer.key.file", None, "required with remote.s3.sse.mode=customer")
    if sse.mode != CUSTOMER and sse.customer_key_file is not None:
        why = "requires remote.s3.sse.mode=customer"
        yield SettingProblem("remote.s3.sse.customer.key.file", quote_value(sse.customer_key_file), why)
    if sse.kms_key_id is not None and sse.mode not in KMS:
        why = f"requires remote.s3.sse.mode={' or '.join(KMS)}"
        yield SettingProblem("remote.s3.sse.kms.key.id", quote_value(sse.kms_key_id), why)
    if sse.mode == CUSTOMER and s3.endpoint is not None and not any(check_endpoint(s3)) and is_cleartext(s3.endpoint):
        why = "remote.s3.sse.mode=customer would send the key unencrypted with each request: use https"
        yield SettingProblem("remote.s3.endpoint", quote_value(s3.endpoint), why)


def is_cleartext(endpoint: str) -> bool:
    """Whether requests to *endpoint* leave this machine unencrypted."""
    url = urlsplit(endpoint)
    return url.scheme == "http" and not HostPort(url.hostname or "", _HTTP_PORT).is_loopback


def find_conflicts(settings: Settings) -> Iterator[SettingProblem]:
    from tierd.config.warnings import check_endpoint, find_protocol_conflicts

    listener = settings.listener
    yield from _check_listeners(settings)
    yield from find_protocol_conflicts(settings)
    if listener.max_in_flight_bytes < listener.max_frame_bytes:
        why = "must be at least listener.max.frame.bytes"
        yield SettingProblem("listener.max.in.flight.bytes", str(listener.max_in_flight_bytes), why)
    yield from _check_disk_thresholds(settings)
    yield from _check_directories(settings)
    yield from _check_bucket_directory(settings)
    if mode_of(settings).reads_broker_files:
        yield from _check_watch_directories(settings)
    yield from _check_keys(settings.remote.encryption)
    if (settings.remote.url or "").startswith("s3:"):
        yield from check_endpoint(settings.remote.s3)
    yield from find_s3_conflicts(settings.remote.s3)
    defaults = settings.topic_defaults
    yield from (SettingProblem("defaults", None, reason) for reason in replace(defaults, topics={}).conflicts(""))
    for topic in settings.topics:
        yield from (SettingProblem(f'topics."{topic}"', None, reason) for reason in defaults.conflicts(topic))


def _check_listeners(settings: Settings) -> Iterator[SettingProblem]:
    taken = set()
    if settings.has_default_listener:
        if settings.listener.named in settings.listeners:
            why = "the default listener already has this name (listener.name)"
            yield SettingProblem(f"listeners.{settings.listener.named}", None, why)
        yield from _check_listener(settings.listener, "listener")
        taken.add(settings.listener.address)
    for name, endpoint in settings.listeners.items():
        if endpoint.port and endpoint.address in taken:
            why = "another listener has this address"
            yield SettingProblem(f"listeners.{name}.address", quote_value(endpoint.address), why)
        taken.add(endpoint.address)
        yield from _check_listener(endpoint, f"listeners.{name}")


def _check_listener(listener: Endpoint, table: str) -> Iterator[SettingProblem]:
    if not listener.address.is_loopback and not listener.allow_anonymous and not listener.authenticates:
        remedy = f"set {table}.security.protocol, or set {table}.allow.anonymous=true to allow this"
        why = f"reachable from other machines without authentication: {remedy}"
        yield SettingProblem(f"{table}.address", quote_value(listener.address), why)
    if (advertised := listener.advertised or listener.address).is_wildcard:
        path = f"{table}.advertised" if listener.advertised else f"{table}.address"
        remedy = "pass --advertise HOST:PORT" if table == "listener" else f"set {table}.advertised"
        yield SettingProblem(path, quote_value(advertised), f"clients cannot connect to this address: {remedy}")
    if listener.speaks_tls:
        yield from _check_tls(listener.tls, table)
    if listener.asks_sasl:
        yield from _check_sasl(listener, table)


def _check_tls(tls: Tls, table: str) -> Iterator[SettingProblem]:
    if tls.certificate is None:
        yield SettingProblem(f"{table}.ssl.certificate.location", None, "required for TLS")
    if tls.client_auth != "none" and tls.ca is None:
        yield SettingProblem(f"{table}.ssl.ca.location", None, "required to verify client certificates")
    try:
        parse_rules(tls.mapping_rules)
    except ValueError as error:
        yield SettingProblem(f"{table}.ssl.principal.mapping.rules", quote_value(tls.mapping_rules), str(error))


def _check_sasl(listener: Endpoint, table: str) -> Iterator[SettingProblem]:
    if "OAUTHBEARER" in listener.sasl.mechanisms and listener.sasl.oauth.jwks is None:
        why = "required for OAUTHBEARER, to verify token signatures"
        yield SettingProblem(f"{table}.sasl.oauthbearer.jwks.location", None, why)


def _check_keys(encryption: Encryption) -> Iterator[SettingProblem]:
    ids = encryption.ids
    for key_id in sorted(set(ids)):
        if ids.count(key_id) > 1 or ":" in key_id:
            why = "a key id must not contain a colon" if ":" in key_id else "two files have this key id"
            yield SettingProblem("remote.encryption.key.files", quote_value(key_id), why)
    active = encryption.active
    if active is not None and active not in ids and not encryption.is_turned_off:
        known = ", ".join(map(quote_value, ids)) or "there are no files"
        why = f"no file in remote.encryption.key.files has this key id (the name without its extension); ids: {known}"
        yield SettingProblem("remote.encryption.key.active", quote_value(active), why)


def _check_disk_thresholds(settings: Settings) -> Iterator[SettingProblem]:
    """Check that dropping records, which loses data, is configured to start only after early eviction."""
    drop_bytes = settings.disk_drop_bytes
    if (
        drop_bytes is None or mode_of(settings).reads_broker_files
    ):  # watch mode releases the pins of uploaded segments immediately
        return
    if drop_bytes <= settings.disk_reserve_bytes:
        why = "must be above tierd.disk.reserve.bytes, where writes stop and free space no longer falls"
        yield SettingProblem("tierd.disk.drop.bytes", show_bytes(drop_bytes), why)
    if drop_bytes > (settings.disk_evict_bytes or 0):
        why = "requires tierd.disk.evict.bytes of at least this size, so that uploaded segments are evicted first"
        yield SettingProblem("tierd.disk.drop.bytes", show_bytes(drop_bytes), why)


def _check_directories(settings: Settings) -> Iterator[SettingProblem]:
    """Check that the directories are not nested and are not files. One of several data directories may be broken."""
    data_dirs = set(settings.data_dirs)
    for data in settings.data_dirs:
        if settings.state_dir.is_relative_to(data):
            why = f"must not be inside the data directory {data}"
            yield SettingProblem("state", quote_value(settings.state_dir), why)
        for outer in data.parents:
            if outer in data_dirs:
                yield SettingProblem("data", quote_value(data), f"must not be inside the data directory {outer}")
    only_data_dir = settings.data_dirs if len(settings.data_dirs) == 1 else ()
    for path, directory in [("state", settings.state_dir), *(("data", data) for data in only_data_dir)]:
        existing = next(filter(os.path.lexists, (directory, *directory.parents)), directory)
        if not is_directory(existing):
            yield SettingProblem(path, quote_value(directory), f"{existing} is not a directory")


def _check_watch_directories(settings: Settings) -> Iterator[SettingProblem]:
    """Check that tierd writes nothing into Kafka's log directories, where foreign files prevent Kafka from starting."""
    watch, url = settings.watch, settings.remote.url or ""
    if len(watch.pin_dirs) != len(watch.log_dirs):
        why = f"list one directory per log directory ({len(watch.log_dirs)} in total), in the same order"
        yield SettingProblem("watch.pin.dir", quote_value(len(watch.pin_dirs)), why)
    own_dirs = [("state", settings.state_dir), *(("watch.pin.dir", pin_dir) for pin_dir in watch.pin_dirs)]
    if url.startswith("file:"):
        own_dirs.append(("remote.url", Path(url.removeprefix("file:"))))
    for path, directory in own_dirs:
        for log_dir in watch.log_dirs:
            if directory.is_relative_to(log_dir):
                why = f"must not be inside Kafka's log directory {log_dir}"
                yield SettingProblem(path, quote_value(directory), why)


def _check_bucket_directory(settings: Settings) -> Iterator[SettingProblem]:
    """Check that a `file:` bucket does not overlap the data or state directories."""
    url = settings.remote.url
    if url is None or not url.startswith("file:"):
        return
    bucket = Path(url.removeprefix("file:"))
    for directory in (*settings.data_dirs, settings.state_dir):
        if bucket == directory or directory in bucket.parents or bucket in directory.parents:
            yield SettingProblem("remote.url", quote_value(url), f"must not contain or be inside {directory}")


# --- Finds the settings that would expose records, and turns off what is unsafe (`problems.Refusal`).
# Whether a listener is safe also depends on the `Protection` of the records that it serves. The daemon finds that in
# its registry, its connection to Kafka and the bucket (`tierd.daemon.listener_guard`), and applies the same rules to
# it.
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
    refusals = [*_check_key_safety(settings), *dict.fromkeys(find_refused_listeners(settings, UNPROTECTED).values())]
    if settings.http.is_refused:
        why = "reachable from other machines without authentication: set http.allow.anonymous=true to allow this"
        problem = with_variable(SettingProblem("http.address", quote_value(settings.http.address), why), sources)
        refusals.append(Refusal(problem, "HTTP serves only the status in /health"))
    return settings.model_copy(update={"refusals": (*settings.refusals, *refusals)})


def find_refused_listeners(settings: Settings, protection: Protection) -> dict[str, Refusal]:
    """Return the listeners that must stay closed, by name. Several can have the same refusal."""
    found = {name: _check_exposure(settings, name, item, protection) for name, item in settings.endpoints.items()}
    return {name: refusal for name, refusal in found.items() if refusal is not None}


def _check_exposure(settings: Settings, name: str, listener: Endpoint, protection: Protection) -> Refusal | None:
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


def _check_key_safety(settings: Settings) -> Iterator[Refusal]:
    encryption = settings.remote.encryption
    if mode_of(settings).writes_bucket and encryption.active is None and len(encryption.key_files) > 1:
        why = f"required with several key files: name the key for new data ({', '.join(encryption.ids)}), or {NO_KEY}"
        yield Refusal(SettingProblem(ACTIVE_KEY, None, why), f"new data is encrypted with {encryption.writer_key}")
