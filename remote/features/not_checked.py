"""The parts of a bucket's responses that tierd does not understand, and what it says about each.

Such a part means *not checked*. It never passes: no command may conclude that a rule is harmless, that a class is
cheap, or that no old version exists. It is no outage either: nothing is retried, and the daemon stays healthy. A
command does the rest of its work, and fails only if it was asked for the part that it could not do.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from tierd.base.text import list_some, printable
from tierd.remote.errors import RequestRefused

NOT_IMPLEMENTED = ("NotImplemented", "MethodNotAllowed", "501")
"""The values of `RequestRefused.code` with which a server says that it lacks an operation."""
_LISTED_ELEMENTS = 5


@dataclass(frozen=True, slots=True)
class NotChecked:
    reason: str
    remedy: str

    @property
    def advice(self) -> str:
        return f"{self.reason}; {self.remedy}"

    def __str__(self) -> str:
        return f"not checked: {self.advice}"


_CHECK_RULES = "check that no rule expires this prefix or freezes its metadata"
_CHECK_SETTING = "check whether the bucket keeps old versions of this prefix"

UNREPORTED_RULES = NotChecked("the server does not report lifecycle rules", _CHECK_RULES)
UNREPORTED_VERSIONING = NotChecked("the server does not report versioning", "check that it keeps no old versions")
UNREADABLE_VERSIONS = NotChecked(
    "tierd cannot list old versions on this server, so it cannot read or delete them",
    "delete them with the provider's tools, or with a lifecycle rule for noncurrent versions",
)
GOOGLE_SOFT_DELETE = NotChecked(
    "tierd cannot read the soft delete policy of Google Cloud Storage, which by default keeps and bills deleted"
    " objects for 7 days",
    "turn soft delete off, or accept its price",
)


class VersionsUnreadable(RequestRefused):
    """The server refuses to list versions, or sends a listing that tierd cannot read completely.

    Callers report `UNREADABLE_VERSIONS`.
    """

    def __init__(self, prefix: str, code: str = "UnknownFormat") -> None:
        super().__init__(prefix, code, UNREADABLE_VERSIONS.reason)
        self.args = (self.message,)

    def may_hide_versions(self, *, is_versioned: bool) -> bool:
        """A server that implements no version listing has no versions, unless it has reported versioning."""
        return is_versioned or self.code not in NOT_IMPLEMENTED


def unknown_in_rules(where: str, elements: Iterable[str]) -> NotChecked:
    return NotChecked(_describe_elements(where, elements), _CHECK_RULES)


def unknown_in_setting(where: str, elements: Iterable[str]) -> NotChecked:
    return NotChecked(_describe_elements(where, elements), _CHECK_SETTING)


def unreadable_rules(error: Exception) -> NotChecked:
    return NotChecked(f"cannot read the lifecycle configuration: {error}", _CHECK_RULES)


def unreadable_setting(what: str, error: Exception) -> NotChecked:
    return NotChecked(f"cannot read {what}: {error}", _CHECK_SETTING)


def unversioned_pattern(pattern: str) -> NotChecked:
    return NotChecked(
        f"versioning excludes the prefix {pattern!r}, so objects of this archive may have no old versions",
        "limit ExcludedPrefixes to prefixes outside the archive",
    )


def unknown_storage_class(name: str) -> NotChecked:
    return NotChecked(
        f"tierd does not know the storage class {printable(name)}",
        "check whether its objects can be read at once, and for how long deleted ones are billed",
    )


def unknown_protection(feature: str) -> NotChecked:
    return NotChecked(f"cannot find out whether the account has {feature}", "look it up in the Azure portal")


def denied_permissions(actions: Iterable[str]) -> NotChecked:
    return NotChecked(f"the credentials lack {' and '.join(actions)}", "allow that on the bucket")


def _describe_elements(where: str, elements: Iterable[str]) -> str:
    names = list_some(sorted(set(elements)), _LISTED_ELEMENTS)
    return f"{where} has {printable(names)}, which tierd cannot evaluate"
