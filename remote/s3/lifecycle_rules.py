"""Parses lifecycle rules in S3's format, with the extensions of MinIO."""

from collections.abc import Iterator, Mapping
from itertools import zip_longest
from typing import Any
from xml.etree.ElementTree import Element

from tierd.remote.features.bucket_config import LifecycleRule
from tierd.remote.s3.google_lifecycle_rules import is_google_rule, parse_google_rule
from tierd.remote.s3.xml_documents import ConfigFormat, document_of
from tierd.remote.s3.xml_schema import (
    Repeatable,
    Schema,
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
