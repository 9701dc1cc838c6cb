"""Finds settings that are valid, but that probably do not do what was intended."""

import re
from collections.abc import Iterator
from contextlib import suppress

from tierd.config.bucket import AWS_STORAGE_CLASSES, S3
from tierd.config.listeners import PROTOCOLS
from tierd.config.location_types import FilePath, FilePaths, HostPort
from tierd.config.model import RemoteSettings, Settings
from tierd.config.modes import log_dirs_of
from tierd.config.problems import SettingProblem, SettingsDraft, quote_value
from tierd.config.topic_definitions import BY_NAME
from tierd.config.topic_settings import KIB
from tierd.config.units import parse_choice
from tierd.config.unknown_names import find_field
from tierd.config.urls import parse_bucket_url, parse_endpoint_url

# --- Warnings about values that are valid, but that probably do not mean what their author intended.
_URLS = ("remote.url", "remote.s3.endpoint", "remote.s3.proxy")
_IMPLAUSIBLE = {
    "local.retention.ms": range(2, 1000),
    "local.retention.bytes": range(2, KIB),
    "segment.ms": range(1000),
    "tierd.archive.max.age.ms": range(1, 100),
    "tierd.delete.delay.ms": range(1, 100),
}
"""The values that suggest a forgotten unit, and lose no record. A local retention of 0 or 1 evicts at once."""


def find_unexpanded_references(draft: SettingsDraft) -> Iterator[str]:
    """Yield a warning for each given path or URL that contains `${`. Call this before defaults are derived."""
    for path, value in draft.daemon.items():
        field = find_field(path)
        is_location = path in _URLS or (field is not None and isinstance(field.setting.kind, FilePath | FilePaths))
        if is_location and "${" in str(value):
            yield (
                f"{path} = {quote_value(value)}: ${{...}} is not expanded, so it is part of the name; to use a "
                "variable, move any data that is stored under this name, and replace the setting with TIERD_*"
            )


def find_missing_units(settings: Settings) -> Iterator[str]:
    defaults = {**settings.environment_defaults, **settings.defaults, **settings.set_overrides}
    tables = {"": defaults} | {f'topics."{topic}".': values for topic, values in settings.topics.items()}
    for prefix, values in tables.items():
        for name, implausible in _IMPLAUSIBLE.items():
            if name in values and (number := int(values[name])) in implausible:
                unit, example = ("milliseconds", "d") if name.endswith(".ms") else ("bytes", "GiB")
                remedy = f'add a unit, such as "{number}{example}"' if number else "-1 means unlimited"
                shown = BY_NAME[name].kind.show(number)
                yield f"{prefix}{name} is only {shown}; a plain number is in {unit}: {remedy}"


# --- Finds addresses, URLs and lists that parse, but probably do not mean what was intended.
# Values that earlier releases accepted get a warning and keep their meaning, because data may be stored under them.
def find_protocol_conflicts(settings: Settings) -> Iterator[SettingProblem]:
    """Refuse an address such as `SSL://host:9093` if its connections would use another protocol."""
    tables = {"listener": settings.listener} | {f"listeners.{name}": item for name, item in settings.listeners.items()}
    for table, listener in tables.items():
        name = settings.listener.named if table == "listener" else table.partition(".")[2]
        for field, address in (("address", listener.address), ("advertised", listener.advertised)):
            if address is None or not address.scheme:
                continue
            if why := _explain_mismatch(address, listener.security_protocol, f"{table}.security.protocol"):
                yield SettingProblem(f"{table}.{field}", quote_value(address), why)
            elif address.scheme != name and _named_protocol(address) is None:
                why = f"{address.scheme}:// is neither a security protocol nor the listener's name, {name}: omit it"
                yield SettingProblem(f"{table}.{field}", quote_value(address), why)
    for table, source in (("watch", settings.watch), ("mirror", settings.mirror)):
        protocol = source.client.values.get("security.protocol", "PLAINTEXT")
        for address in () if source.client_config else source.bootstrap:  # the file may have the protocol
            if why := _explain_mismatch(address, protocol, f"{table}.client.security.protocol"):
                yield SettingProblem(f"{table}.bootstrap", quote_value(address), why)


def check_endpoint(s3: S3) -> Iterator[SettingProblem]:
    """The result is an error with an `s3://` bucket, and otherwise a warning, because the endpoint is not used."""
    try:
        if s3.endpoint is not None:
            parse_endpoint_url(s3.endpoint)
    except ValueError as error:
        yield SettingProblem("remote.s3.endpoint", quote_value(s3.endpoint), str(error))


def find_spelling_warnings(settings: Settings) -> Iterator[str]:
    yield from (f"{problem}; it is unused without an s3:// bucket" for problem in check_endpoint(settings.remote.s3))
    yield from _storage_class_warnings(settings.remote.s3)
    if settings.remote.url is not None:
        yield from _bucket_warnings(settings.remote)
    for path in log_dirs_of(settings):
        if "," in str(path):
            yield f'{str(path)!r} is one directory with a comma in its name; write several as an array: ["/a", "/b"]'
    for table, source in (("watch", settings.watch), ("mirror", settings.mirror)):
        for name, patterns in (("include", source.include), ("exclude", source.exclude)):
            for pattern in patterns:
                if why := _explain_useless_pattern(pattern):
                    yield f"{table}.topics.{name}: {pattern!r} {why}"
    for principal in map(str, settings.access.super_users):
        if re.search(r", ?User:", principal):
            yield f"super.users: {principal!r} is one principal; separate several with semicolons"


def _named_protocol(address: HostPort) -> str | None:
    try:
        return parse_choice(address.scheme, PROTOCOLS)
    except ValueError:
        return None


def _explain_mismatch(address: HostPort, protocol: str, setting: str) -> str | None:
    named = _named_protocol(address)
    if named is None or named == protocol.upper():
        return None
    return f"{named}:// does not select the security protocol, which is {protocol}: set {setting}={named}"


def _storage_class_warnings(s3: S3) -> Iterator[str]:
    for kind, name in s3.storage_class:
        with suppress(ValueError):
            if name is not None and (known := parse_choice(name, AWS_STORAGE_CLASSES)) != name:
                yield (
                    f"remote.s3.storage.class.{kind}: {name!r} is sent as it is, and class names are case-sensitive; "
                    f"unless the server defines this class, write {known}"
                )


def _bucket_warnings(remote: RemoteSettings) -> Iterator[str]:
    location = parse_bucket_url(remote.url or "")
    if location.scheme == "az" and remote.s3 != S3():
        yield "the remote.s3 settings, including encryption and storage classes, do not apply to an az:// bucket"
    part, text = ("prefix", location.prefix) if location.scheme != "file" else ("directory", location.bucket)
    remedy = "correct it before the first start; later, keep it, or move the data and run `tierd relocate`"
    if re.search("[?#]", text):
        yield (
            f"remote.url takes no parameters (use settings such as remote.s3.region), so ? and # are part of the "
            f"{part} {text!r}; {remedy}"
        )
    if text != text.strip() or not text.isprintable():
        yield f"remote.url: the {part} {text!r} contains whitespace or invisible characters; {remedy}"


def _explain_useless_pattern(pattern: str) -> str | None:
    if re.fullmatch(r"\[\w[\w.-]{2,}\]", pattern) and not re.fullmatch(r"\[(\w-\w)+\]", pattern):
        return "matches only names of one character; leave out the brackets"
    if re.search(r"[^A-Za-z0-9._*?-]", re.sub(r"\[[^\[\]]+\]", "", pattern)):
        return "matches no topic: patterns are separated by commas and use *, ? and [a-z], not regular expressions"
    if pattern.startswith(".*"):
        return "matches only names that start with a period: patterns use * where regular expressions use .*"
    return None
