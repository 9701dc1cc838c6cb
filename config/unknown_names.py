"""Explains a name that is not a setting.

A wrong suggestion can lose data, so a name is suggested only if it is a known synonym or differs by a typing error. The
value is never repeated, because it may be a secret under a misspelled name.
"""

import re
from collections.abc import Iterable
from difflib import SequenceMatcher, get_close_matches

from tierd.config.kafka_names import EQUIVALENTS, find_kafka_advice
from tierd.config.removed_settings import REMOVED, describe_removed
from tierd.config.setting_names import FIELDS, find_field, find_table
from tierd.config.topic_definitions import BY_NAME

UNKNOWN = "unknown setting"
_MAX_NAME_CHARS = 200
_KNOWN = frozenset({*FIELDS, *BY_NAME})
_TABLES = frozenset(path[: dot.start()] for path in FIELDS for dot in re.finditer(r"\.", path)) - {"log"}
_S3_PREFIX = re.compile(r"(remote\.)?(s3\.)?(aws\.)?(s3\.)?")
_S3_SYNONYMS = {
    **{path.removeprefix("remote.s3."): path for path in FIELDS if path.startswith("remote.s3.")},
    **dict.fromkeys(("access.key", "key.id"), "remote.s3.access.key.id"),
    **dict.fromkeys(("secret.key", "secret"), "remote.s3.secret.access.key"),
    **dict.fromkeys(("endpoint.url", "endpoint.url.s3"), "remote.s3.endpoint"),
    **dict.fromkeys(("default.region", "region.name"), "remote.s3.region"),
    **dict.fromkeys(("force.path.style", "path.style.access", "addressing.style"), "remote.s3.path.style"),
    **dict.fromkeys(("bucket", "bucket.name", "prefix", "key.prefix", "url"), "remote.url"),
    "profile.name": "remote.s3.profile",
    "security.token": "remote.s3.session.token",
}
_SYNONYMS = {
    **dict.fromkeys(("data.dir", "data.dirs", "data.directory"), "data"),
    **dict.fromkeys(("state.dir", "state.directory"), "state"),
    **dict.fromkeys(("listen", "listener", "listener.port", "listener.host"), "listener.address"),
    **dict.fromkeys(("bootstrap", "bootstrap.servers", "watch.bootstrap.servers"), "watch.bootstrap"),
    **dict.fromkeys(("retention", "remote.retention", "remote.retention.ms"), "retention.ms"),
    "advertise": "listener.advertised",
    "local.retention": "local.retention.ms",
    "remote": "remote.url",
}
_TIME_UNIT = re.compile(r"\.(seconds?|minutes?|hours?|days?)$")


def describe_unknown(name: str) -> str:
    """Return the reason for refusing *name* among the daemon's settings."""
    if name in BY_NAME:
        return 'is a topic setting: put it under [defaults] or [topics."NAME"]'
    return _describe(name, in_topic_table=False)


def describe_unknown_topic_setting(name: str) -> str:
    """Return the reason for refusing *name* in `[defaults]` or `[topics."NAME"]`."""
    if name in FIELDS:
        return f"is not a topic setting: {_describe_place(name)}"
    return _describe(name, in_topic_table=True)


def find_intended(name: str) -> str | None:
    """Return the tierd setting that *name* stands for, or None if that is not certain."""
    dotted = _to_dotted(name)
    intended = _find_known(dotted)
    return None if intended is None else EQUIVALENTS.get(intended, intended)


def _describe(name: str, *, in_topic_table: bool) -> str:
    if name in REMOVED:
        return describe_removed(name)
    dotted = _to_dotted(name)
    intended = _find_known(dotted)
    if intended is None:
        advice = find_kafka_advice(dotted)
        return UNKNOWN if advice is None else f"{UNKNOWN}; Kafka's setting of this kind {advice}"
    target = EQUIVALENTS.get(intended, intended)
    place = " under [defaults]" if target in BY_NAME and not in_topic_table else ""
    unit = ' It takes a unit, such as "7d".' if _TIME_UNIT.search(dotted) and target.endswith(".ms") else ""
    if dotted in EQUIVALENTS:
        return f"is Kafka's broker-level name; in tierd, set {target}{place}.{unit}"
    if dotted.endswith(f".{target}") and not in_topic_table and dotted.removesuffix(f".{target}") in _TABLES:
        unit = f" In TOML, a key belongs to the last [table] above it: {_describe_place(target)}."
    return f"{UNKNOWN}; did you mean {target}{place}?{unit}"


def _describe_place(name: str) -> str:
    """TOML rejects a dotted key at the top of a file that also has a header for its table."""
    at_top = "put it before the first [table] of the file"
    table = find_table(name)
    if not table:
        return at_top
    return f"write {name.removeprefix(f'{table}.')} under [{table}], or without that table, {at_top}"


def _to_dotted(name: str) -> str:
    """Rewrite snake_case, kebab-case, camelCase and upper case names with dots."""
    words = re.sub(r"(?<=[a-z])(?=[A-Z])|[-_]", ".", name[:_MAX_NAME_CHARS])
    return words.lower()


def _find_known(dotted: str) -> str | None:
    """Return the setting of tierd or the key of EQUIVALENTS that *dotted* stands for."""
    for name in (dotted, _TIME_UNIT.sub(".ms", dotted), f"tierd.{dotted}"):
        if name in _KNOWN or name in EQUIVALENTS:
            return name
        if name in _SYNONYMS:
            return _SYNONYMS[name]
    if (s3 := _S3_SYNONYMS.get(_S3_PREFIX.sub("", dotted, count=1))) is not None:
        return s3
    if (listener := re.fullmatch(r"listeners\.(\w+)\.(.+)", dotted)) is not None:
        setting = find_intended(f"listener.{listener[2]}") or ""
        path = f"listeners.{listener[1].upper()}.{setting.removeprefix('listener.')}"
        return path if find_field(path) else None
    if (typo := find_typing_error(dotted, (*_KNOWN, *EQUIVALENTS))) is not None:
        return typo
    return None if find_kafka_advice(dotted) else _find_in_other_table(dotted)


def _find_in_other_table(dotted: str) -> str | None:
    """Return the setting that *dotted* would be if it were in the right table."""
    tails = (dotted.removeprefix(f"{table}.") for table in sorted(_TABLES, key=len) if dotted.startswith(f"{table}."))
    if (known := next((tail for tail in tails if tail in _KNOWN or tail in EQUIVALENTS), None)) is not None:
        return known
    longer = [f"{table}.{dotted}" for table in _TABLES if "." in dotted and f"{table}.{dotted}" in _KNOWN]
    return longer[0] if len(longer) == 1 else None


def find_typing_error(name: str, known: Iterable[str]) -> str | None:
    """Return the one of *known* from which *name* differs by about one character, or by two that are swapped."""
    for candidate in get_close_matches(name, known, n=1, cutoff=0.75):
        matched = sum(block.size for block in SequenceMatcher(None, name, candidate).get_matching_blocks())
        if len(name) + len(candidate) - 2 * matched <= 2 and name[0] == candidate[0]:
            return candidate
    return None
