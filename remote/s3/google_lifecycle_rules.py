"""Parses a lifecycle rule of Google Cloud Storage: one action, for the objects that meet all of its conditions."""

from collections.abc import Iterator
from xml.etree.ElementTree import Element

from tierd.remote.features.bucket_config import LifecycleRule
from tierd.remote.object_keys import ObjectKind
from tierd.remote.s3.xml_schema import Repeatable, Schema, is_boolean, is_number, is_text, is_time, split_element

_NONCURRENT = ("DaysSinceNoncurrentTime", "NoncurrentTimeBefore")
_CUSTOM_TIME = ("DaysSinceCustomTime", "CustomTimeBefore")
"""These match only objects with a custom time, which tierd never sets."""
_PARTIAL = ("CreatedBefore", "NoncurrentTimeBefore", "MatchesStorageClass")
"""With these, some old versions never match."""
_AGES = ("Age", "DaysSinceNoncurrentTime")
_RULE: Schema = {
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
    rule, flaws = split_element(element, _RULE)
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
