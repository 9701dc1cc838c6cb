"""ACL evaluation: decides whether an operation is allowed, and by which ACL. Does no I/O."""

import functools
import ipaddress
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from tierd.broker.security.acl_binding import WILDCARD, AclBinding
from tierd.wire.acl_codes import Operation, PatternType, PermissionType, ResourceType

_IMPLIED = {
    Operation.DESCRIBE: frozenset({Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER}),
    Operation.DESCRIBE_CONFIGS: frozenset({Operation.ALTER_CONFIGS}),
}
"""Maps an operation to those that imply it. Only ALLOW is implied: denying READ does not deny DESCRIBE."""
_ANY_PRINCIPAL = "User:*"
_PROBE_NAME = "hardcode"
"""The resource name that Kafka's authorizeByResourceType probes."""


@dataclass(frozen=True, slots=True)
class AccessRequest:
    """An operation on a resource by a principal from a host."""

    principal: str
    host: str
    operation: Operation
    kind: ResourceType
    name: str


@dataclass(frozen=True, slots=True)
class Decision:
    allowed: bool
    acl: AclBinding | None
    """The deciding ACL, or None if no ACL applied to the request and the default decided."""


@dataclass(slots=True)
class _TypeIndex:
    """The ACLs of one resource type, by resource name or prefix."""

    literal: dict[str, list[AclBinding]] = field(default_factory=lambda: defaultdict(list))
    prefixed: dict[str, list[AclBinding]] = field(default_factory=lambda: defaultdict(list))
    lengths: list[int] = field(default_factory=list)
    """The distinct prefix lengths, in ascending order."""

    def matching(self, name: str) -> Iterator[AclBinding]:
        """Yield every ACL whose pattern matches the resource name."""
        yield from self.literal.get(name, ())
        if name != WILDCARD:
            yield from self.literal.get(WILDCARD, ())
        for length in self.lengths:
            if length > len(name):
                return
            yield from self.prefixed.get(name[:length], ())


class AclIndex:
    """An immutable, indexed set of ACLs."""

    def __init__(self, acls: Iterable[AclBinding], *, allow_without_acl: bool) -> None:
        """If *allow_without_acl* is set, a resource that has no ACLs at all is open to every client."""
        self._allow_without_acl = allow_without_acl
        self._by_kind: dict[ResourceType, _TypeIndex] = defaultdict(_TypeIndex)
        for acl in acls:
            index = self._by_kind[acl.kind]
            (index.literal if acl.pattern is PatternType.LITERAL else index.prefixed)[acl.name].append(acl)
        for index in self._by_kind.values():
            index.lengths = sorted({len(prefix) for prefix in index.prefixed})

    def decide(self, request: AccessRequest) -> Decision:
        """Evaluate a request. A DENY takes precedence over any ALLOW."""
        allowed, has_acls = None, False
        index = self._by_kind.get(request.kind)
        for acl in index.matching(request.name) if index is not None else ():
            has_acls = True
            if not _applies(acl, request):
                continue
            if acl.permission is PermissionType.DENY:
                return Decision(False, acl)
            allowed = allowed or acl
        if allowed is not None:
            return Decision(True, allowed)
        return Decision(self._allow_without_acl and not has_acls, None)

    def decide_any(self, principal: str, host: str, operation: Operation, kind: ResourceType) -> bool:
        """Return whether the operation may be allowed on at least one resource of this type.

        As in Kafka, if it is allowed on a resource that no ACL names, other DENY ACLs are not considered.
        """
        if self.decide(AccessRequest(principal, host, operation, kind, _PROBE_NAME)).allowed:
            return True
        allowed: list[AclBinding] = []
        literal: set[str] = set()
        prefixes: set[str] = set()
        for acl in self._of_type(kind):
            if not _matches_client(acl, principal, host) or acl.operation not in (Operation.ALL, operation):
                continue
            if acl.permission is PermissionType.ALLOW:
                allowed.append(acl)
            elif acl.pattern is PatternType.PREFIXED:
                prefixes.add(acl.name)
            elif acl.name == WILDCARD:
                return False
            else:
                literal.add(acl.name)
        return any(not _is_overridden(acl, literal, prefixes) for acl in allowed)

    def _of_type(self, kind: ResourceType) -> Iterator[AclBinding]:
        index = self._by_kind.get(kind)
        if index is not None:
            for by_name in (index.literal, index.prefixed):
                for acls in by_name.values():
                    yield from acls


def _matches_client(acl: AclBinding, principal: str, host: str) -> bool:
    if acl.principal not in (principal, _ANY_PRINCIPAL):
        return False
    return acl.host in (WILDCARD, host) or acl.host in address_forms(host)


@functools.lru_cache(10_000)
def address_forms(host: str) -> frozenset[str]:
    """Return the forms in which an ACL may name the address: as given, compressed, or Java's uncompressed form."""
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return frozenset({host})
    if not isinstance(address, ipaddress.IPv6Address):
        return frozenset({host})
    if address.ipv4_mapped is not None:
        return frozenset({host, str(address.ipv4_mapped)})
    groups = (f"{int(group, 16):x}" for group in address.exploded.split(":"))
    return frozenset({host, str(address), ":".join(groups)})


def _applies(acl: AclBinding, request: AccessRequest) -> bool:
    if not _matches_client(acl, request.principal, request.host):
        return False
    if acl.operation in (Operation.ALL, request.operation):
        return True
    return acl.permission is PermissionType.ALLOW and acl.operation in _IMPLIED.get(request.operation, ())


def _is_overridden(acl: AclBinding, literal: set[str], prefixes: set[str]) -> bool:
    """Return whether the denied names and prefixes cover everything that *acl* allows."""
    if acl.pattern is PatternType.LITERAL and acl.name == WILDCARD:
        return False
    if acl.pattern is PatternType.LITERAL and acl.name in literal:
        return True
    return any(acl.name.startswith(prefix) for prefix in prefixes)
