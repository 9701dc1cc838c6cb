"""Parses lifecycle rules in S3's format, with the extensions of MinIO."""

from collections.abc import Iterator, Mapping
from itertools import zip_longest
from typing import Any
from xml.etree.ElementTree import Element

from tierd.remote.features.bucket_config import LifecycleRule
from tierd.remote.object_keys import ObjectKind
from tierd.remote.stores.s3.xml_documents import (
    ConfigFormat,
    Repeatable,
    Schema,
    document_of,
    is_boolean,
    is_number,
    is_text,
    is_time,
    one_of,
    split_element,
)

_TAG: Schema = {"Key": is_text, "Value": is_text}
_CONDITIONS: Schema = {"Prefix": is_text, "ObjectSizeGreaterThan": is_number, "ObjectSizeLessThan": is_number}
_CURRENT_AGE: Schema = {"Date": is_time, "Days": is_number}
_NONCURRENT_AGE: Schema = {"NoncurrentDays": is_number, "NewerNoncurrentVersions": is_number}
_SCOPE: Schema = {
    "Status": one_of("Enabled", "Disabled"),
    "Prefix": is_text,
    "Filter": {**_CONDITIONS, "Tag": _TAG, "And": {**_CONDITIONS, "Tag": Repeatable(_TAG)}},
}
_RULE: Schema = {
    **_SCOPE,
    "ID": is_text,
    "Expiration": {**_CURRENT_AGE, "ExpiredObjectDeleteMarker": is_boolean, "ExpiredObjectAllVersions": is_boolean},
    "Transition": Repeatable({**_CURRENT_AGE, "StorageClass": bool}),
    "NoncurrentVersionTransition": Repeatable({**_NONCURRENT_AGE, "StorageClass": bool}),
    "NoncurrentVersionExpiration": _NONCURRENT_AGE,
    "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": is_number},
    "DelMarkerExpiration": {"Days": is_number},
}
LIFECYCLE_FORMAT = ConfigFormat(
    "GetBucketLifecycleConfiguration",
    "LifecycleConfiguration",
    {"Rule": Repeatable(_RULE), "ExpiryUpdatedAt": is_text},
)


def parse_lifecycle_rules(response: Mapping[str, Any]) -> Iterator[LifecycleRule]:
    """Yield the rules that are not disabled, also those in the format of Google Cloud Storage."""
    elements = document_of(response).findall("Rule")
    pairs = zip_longest(response.get("Rules", ()), elements)
    for number, (rule, element) in enumerate(pairs, start=1):
        if element is not None and is_google_rule(element):
            yield from parse_google_rule(element, name=f"#{number}")
        elif rule.get("Status") != "Disabled":
            yield _parse_rule(rule, Element("Rule") if element is None else element)


def find_unknown_beside_rules(response: Mapping[str, Any]) -> list[str]:
    return LIFECYCLE_FORMAT.describe_flaws(response, except_in="Rule")


def _parse_rule(rule: Mapping[str, Any], element: Element) -> LifecycleRule:
    """A rule whose scope is not understood may apply to any object, so it gets no conditions."""
    understood, flaws = split_element(element, _RULE)
    scope_flaws = [str(flaw) for flaw in flaws if flaw.path.partition("/")[0] in _SCOPE]
    scope_flaws = scope_flaws or list(_find_ambiguous_scope(rule))
    conditions = {} if scope_flaws else _merge_conditions(rule)
    tags = _list_tags(conditions)
    transitions = rule.get("Transitions") or ([rule["Transition"]] if rule.get("Transition") else [])
    old_transitions = rule.get("NoncurrentVersionTransitions", [])
    old_expiration = rule.get("NoncurrentVersionExpiration") or {}
    keeps_newest = bool(old_expiration.get("NewerNoncurrentVersions"))

    old_days = None if keeps_newest else old_expiration.get("NoncurrentDays")
    marker_days = understood.findtext("DelMarkerExpiration/Days")
    expiration = rule.get("Expiration") or {}
    known_days = [int(days) for days in (old_days, marker_days) if days is not None]

    unknown = [*scope_flaws, *map(str, flaws)]
    if not all("StorageClass" in transition for transition in (*transitions, *old_transitions)):
        unknown.append("Transition")

    return LifecycleRule(
        name=rule.get("ID") or "unnamed",
        prefix=conditions.get("Prefix", ""),
        tagged=bool(tags),
        tags=tuple((tag["Key"], tag.get("Value", "")) for tag in tags),
        larger_than_bytes=conditions.get("ObjectSizeGreaterThan") or 0,
        smaller_than_bytes=conditions.get("ObjectSizeLessThan") or None,
        expires=bool({"Days", "Date"} & set(expiration)),
        moves_to=_list_classes(transitions),
        moves_old_versions_to=_list_classes(old_transitions),
        old_versions_go=old_days is not None,
        keeps_newest_versions=keeps_newest,
        keeps_deleted_days=min(known_days, default=None),
        removes_markers=bool(expiration.get("ExpiredObjectDeleteMarker") or expiration.get("Days") or marker_days),
        aborts_uploads="AbortIncompleteMultipartUpload" in rule,
        unknown_elements=tuple(dict.fromkeys(unknown)),
        has_unknown_scope=bool(scope_flaws),
    )


def _list_filters(rule: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return each place in which a rule can have conditions."""
    rule_filter = rule.get("Filter") or {}
    return [{"Prefix": rule.get("Prefix")}, rule_filter, rule_filter.get("And") or {}]


def _merge_conditions(rule: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for conditions in _list_filters(rule) for name, value in conditions.items() if value}


def _list_tags(conditions: Mapping[str, Any]) -> list[Mapping[str, str]]:
    return [tag for tag in (conditions.get("Tag"), *conditions.get("Tags", ())) if tag]


def _find_ambiguous_scope(rule: Mapping[str, Any]) -> Iterator[str]:
    """Describe what leaves the scope unknown although each element is valid."""
    if "Status" not in rule:
        yield "no Status"
    for name in _CONDITIONS:
        values = {conditions[name] for conditions in _list_filters(rule) if conditions.get(name)}
        if len(values) > 1:
            yield f"a repeated {name}"
    if not all(tag.get("Key") for tag in _list_tags(_merge_conditions(rule))):
        yield "a Tag without a Key"


def _list_classes(transitions: list[Mapping[str, Any]]) -> tuple[str, ...]:
    return tuple(transition["StorageClass"] for transition in transitions if "StorageClass" in transition)


# --- Parses a lifecycle rule of Google Cloud Storage: one action, for the objects that meet all of its conditions.
_NONCURRENT = ("DaysSinceNoncurrentTime", "NoncurrentTimeBefore")
_CUSTOM_TIME = ("DaysSinceCustomTime", "CustomTimeBefore")
"""These match only objects with a custom time, which tierd never sets."""
_PARTIAL = ("CreatedBefore", "NoncurrentTimeBefore", "MatchesStorageClass")
"""With these, some old versions never match."""
_AGES = ("Age", "DaysSinceNoncurrentTime")
_GOOGLE_RULE: Schema = {
    "Action": {"Delete": {}, "SetStorageClass": bool, "AbortIncompleteMultipartUpload": {}},
    "Condition": {
        **dict.fromkeys((*_AGES, "DaysSinceCustomTime", "NumberOfNewerVersions"), is_number),
        **dict.fromkeys(("CreatedBefore", "NoncurrentTimeBefore", "CustomTimeBefore"), is_time),
        **dict.fromkeys(("MatchesPrefix", "MatchesSuffix", "MatchesStorageClass"), Repeatable(is_text)),
        "IsLive": is_boolean,
    },
}


def is_google_rule(rule: Element) -> bool:
    return rule.find("Action") is not None and rule.find("Status") is None


def parse_google_rule(element: Element, *, name: str) -> Iterator[LifecycleRule]:
    """Yield one rule for each of its prefixes. A rule with a flawed condition may apply to any object."""
    rule, flaws = split_element(element, _GOOGLE_RULE)
    has_flawed_condition = any(flaw.path.partition("/")[0] == "Condition" for flaw in flaws)
    if has_flawed_condition:
        rule[:] = rule.findall("Action")
    if _has_condition(rule, *_CUSTOM_TIME):
        return
    is_live = _read_condition(rule, "IsLive")
    keeps_newest = _read_condition(rule, "NumberOfNewerVersions") not in ([], ["0"])
    selects_current = is_live != ["false"] and not keeps_newest and not _has_condition(rule, *_NONCURRENT)
    selects_old = is_live != ["true"]
    deletes = rule.find("Action/Delete") is not None
    deletes_old = deletes and selects_old
    classes = tuple(action.text or "" for action in rule.findall("Action/SetStorageClass"))
    unsupported = list(_find_unsupported(rule, deletes_current=deletes and selects_current))
    deletes_all_old = deletes_old and not keeps_newest and not _has_condition(rule, *_PARTIAL)
    age_days = max((int(days) for age in _AGES for days in _read_condition(rule, age)), default=0)
    for prefix in _read_condition(rule, "MatchesPrefix") or [""]:
        yield LifecycleRule(
            name=name,
            prefix=prefix,
            tagged=False,
            selects_only_segment_data=_read_condition(rule, "MatchesSuffix") == [ObjectKind.LOG],
            expires=deletes and selects_current,
            moves_to=classes if selects_current else (),
            moves_old_versions_to=classes if selects_old else (),
            old_versions_go=deletes_all_old,
            keeps_deleted_days=age_days if deletes_all_old else None,
            removes_markers=True,  # Google has none
            keeps_newest_versions=deletes_old and keeps_newest,
            aborts_uploads=rule.find("Action/AbortIncompleteMultipartUpload") is not None,
            unknown_elements=(*map(str, flaws), *unsupported),
            has_unknown_scope=has_flawed_condition or bool(unsupported),
        )


def _find_unsupported(rule: Element, *, deletes_current: bool) -> Iterator[str]:
    """Yield the valid conditions whose effect on the archive tierd cannot evaluate."""
    if _read_condition(rule, "MatchesSuffix") not in ([], [ObjectKind.LOG]):
        yield "Condition/MatchesSuffix"
    if deletes_current and _has_condition(rule, "MatchesStorageClass"):  # the archive may have objects of any class
        yield "Condition/MatchesStorageClass"


def _read_condition(rule: Element, name: str) -> list[str]:
    return [element.text or "" for element in rule.findall(f"Condition/{name}")]


def _has_condition(rule: Element, *names: str) -> bool:
    return any(_read_condition(rule, name) for name in names)
