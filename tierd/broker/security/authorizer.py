"""The ACL authorizer: stores ACLs in the broker's database (the registry) and caches each client's permissions."""

import asyncio
import dataclasses
import functools
import ipaddress
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from tierd.base.errors import TierdError
from tierd.base.session import Principal, Session
from tierd.broker.common.audit_log import Denial
from tierd.broker.common.tasks import BackgroundTasks, iter_yielding
from tierd.broker.partitions.registry import Registry
from tierd.broker.security.acl_binding import CLUSTER_NAME, WILDCARD, AclBinding, AclFilter, operation_bits
from tierd.protocol.codes import ApiKey, ErrorCode, Operation, PatternType, PermissionType, ResourceType
from tierd.protocol.primitives import RequestHeader
from tierd.remote.format.topic_files import may_have_origin

MAX_ACLS: Final = 100_000
_MAX_CLIENTS: Final = 10_000
"""Maximum number of sessions whose permissions are cached."""


class TooManyAcls(TierdError):
    """Creating the ACLs would exceed `MAX_ACLS`."""


class Authorizer:
    """Stores the ACLs and provides each client's permissions. Event loop thread only.

    An ACL change is durable before it takes effect, and in effect before the call returns.
    """

    def __init__(
        self,
        registry: Registry,
        *,
        super_users: Collection[Principal],
        allow_without_acl: bool,
        on_denied: Callable[[Denial], None] = lambda denied: None,
        find_origin: OriginLookup = lambda topic: None,
    ) -> None:
        """*allow_without_acl* is allow.everyone.if.no.acl.found. *on_denied* is called for every reported denial."""
        self._registry = registry
        self._super_users = frozenset(super_users)
        self._allow_without_acl = allow_without_acl
        self._on_denied = on_denied
        self._find_origin = find_origin
        self._changing = asyncio.Lock()
        self._tasks = BackgroundTasks()
        self.acls: frozenset[AclBinding] = frozenset(map(AclBinding.from_row, registry.acls()))
        self._by_session: dict[Session, ClientPermissions] = {}
        self._by_session_id: dict[int, tuple[Session, ClientPermissions]] = {}
        """Keyed by `id(session)`, which is faster than hashing it. Holding the session prevents reuse of its id."""
        self._index = self._build_index(self.acls)

    def permissions(self, session: Session) -> ClientPermissions:
        """Return the session's permissions under the current ACLs."""
        known = self._by_session_id.get(id(session))
        return self._cache_permissions(session) if known is None else known[1]

    def _cache_permissions(self, session: Session) -> ClientPermissions:
        """Cache the session's permissions. Equal sessions share one entry."""
        if len(self._by_session_id) >= _MAX_CLIENTS:
            self._clear_cache()
        permissions = self._by_session.get(session)
        if permissions is None:
            is_super_user = session.principal in self._super_users
            permissions = ClientPermissions(self._index, session, self._find_origin, is_super_user=is_super_user)
            self._by_session[session] = permissions
        self._by_session_id[id(session)] = session, permissions
        return permissions

    def _clear_cache(self) -> None:
        self._by_session_id.clear()
        self._by_session.clear()

    def for_request(self, header: RequestHeader) -> RequestAuth:
        return RequestAuth(header, self.permissions(header.session), self._on_denied)

    def matching(self, acl_filter: AclFilter) -> list[AclBinding]:
        """Return the ACLs that match the filter, sorted. Thread-safe."""
        return sorted(acl for acl in self.acls if acl_filter.matches(acl))

    async def add(self, acls: Collection[AclBinding]) -> None:
        """Create ACLs. May raise TooManyAcls, DiskFull or OSError."""
        await self._tasks.run_shielded(self._add(acls))

    async def _add(self, acls: Collection[AclBinding]) -> None:
        async with self._changing:
            new = frozenset(acls) - self.acls
            if len(self.acls) + len(new) > MAX_ACLS:
                raise TooManyAcls(f"the limit of {MAX_ACLS} ACLs is reached; delete unused ones or use prefixes")
            await self._change(new, frozenset())

    async def remove(self, filters: Sequence[AclFilter]) -> list[list[AclBinding]]:
        """Delete the matching ACLs and return them per filter. May raise DiskFull or OSError."""
        return await self._tasks.run_shielded(self._remove(filters))

    async def _remove(self, filters: Sequence[AclFilter]) -> list[list[AclBinding]]:
        async with self._changing:
            matches = [await asyncio.to_thread(self.matching, acl_filter) for acl_filter in filters]
            await self._change(frozenset(), frozenset(acl for acls in matches for acl in acls))
            return matches

    async def close(self) -> None:
        """Wait for changes in progress."""
        await self._tasks.drain()

    async def _change(self, new: frozenset[AclBinding], removed: frozenset[AclBinding]) -> None:
        if not new and not removed:
            return
        rows = [acl.row for acl in new], [acl.row for acl in removed]
        await asyncio.to_thread(self._registry.change_acls, *rows)
        acls = (self.acls | new) - removed
        self._index = await asyncio.to_thread(self._build_index, acls)
        self.acls = acls
        self._clear_cache()

    def _build_index(self, acls: Collection[AclBinding]) -> AclIndex:
        return AclIndex(acls, allow_without_acl=self._allow_without_acl)


# --- ACL evaluation: decides whether an operation is allowed, and by which ACL. Does no I/O.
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


# --- Authorization decisions for one client (cached) and for one request (with reporting of denials).
_MAX_DECISIONS: Final = 10_000
"""Maximum number of decisions cached per client."""
_MAX_NAME_LENGTH: Final = 249
"""Longer resource names are not cached. No topic has one, but a client can still send it."""
_SUPER_USER: Final = Decision(True, None)

CLUSTER_DENIED: Final = ErrorCode.CLUSTER_AUTHORIZATION_FAILED
TOPIC_DENIED: Final = ErrorCode.TOPIC_AUTHORIZATION_FAILED
GROUP_DENIED: Final = ErrorCode.GROUP_AUTHORIZATION_FAILED
TXN_DENIED: Final = ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED


OriginLookup = Callable[[str], str | None]
"""Returns the name under which a topic's records were written, if tierd has given them another one."""


class ClientPermissions:
    """A cache of one client's authorization decisions. Do not keep it beyond a request: it is replaced when ACLs
    change.

    Records that tierd has moved to another name must not escape their ACLs, so those need a permission for both names.
    """

    def __init__(
        self, acls: AclIndex, session: Session, find_origin: OriginLookup = lambda topic: None, *, is_super_user: bool
    ) -> None:
        self._find_origin = find_origin
        self._acls = acls
        self._principal = str(session.principal)
        self._host = session.host
        self._is_super_user = is_super_user
        self._decisions: dict[tuple[Operation, ResourceType, str], Decision] = {}
        self.write: dict[str, bool] = {}
        """Cached WRITE decisions by topic, filled by `may_write`. `read` is the same for `may_read`."""
        self.read: dict[str, bool] = {}

    def decide(self, operation: Operation, kind: ResourceType, name: str) -> Decision:
        if self._is_super_user:
            return _SUPER_USER
        key = operation, kind, name
        decision = self._decisions.get(key)
        if decision is None:
            if len(self._decisions) >= _MAX_DECISIONS:
                self._decisions.clear()
            request = AccessRequest(self._principal, self._host, operation, kind, name)
            decision = self._acls.decide(request)
            if decision.allowed and kind is ResourceType.TOPIC and (origin := self._find_origin(name)) is not None:
                decision = self._acls.decide(replace(request, name=origin))
            if _is_cacheable(name):
                self._decisions[key] = decision
        return decision

    def may(self, operation: Operation, kind: ResourceType, name: str) -> bool:
        return self.decide(operation, kind, name).allowed

    def may_write(self, topic: str) -> bool:
        allowed = self.write.get(topic)
        return self._cache_topic(self.write, Operation.WRITE, topic) if allowed is None else allowed

    def may_read(self, topic: str) -> bool:
        allowed = self.read.get(topic)
        return self._cache_topic(self.read, Operation.READ, topic) if allowed is None else allowed

    def may_any(self, operation: Operation, kind: ResourceType) -> bool:
        """Return whether *operation* is allowed on at least one resource of this type."""
        return self._is_super_user or self._acls.decide_any(self._principal, self._host, operation, kind)

    def operation_bits(self, operations: Iterable[Operation], kind: ResourceType, name: str = CLUSTER_NAME) -> int:
        """Return the allowed *operations* as the authorized-operations bit field of a response."""
        return operation_bits(*(operation for operation in operations if self.may(operation, kind, name)))

    def _cache_topic(self, cache: dict[str, bool], operation: Operation, topic: str) -> bool:
        if len(cache) >= _MAX_DECISIONS:
            cache.clear()
        allowed = self.may(operation, ResourceType.TOPIC, topic)
        if _is_cacheable(topic):
            cache[topic] = allowed
        return allowed


def _is_cacheable(name: str) -> bool:
    """If a name may have an origin, a topic that appears under it later can change the decision."""
    return len(name) <= _MAX_NAME_LENGTH and not may_have_origin(name)


class RequestAuth:
    """Authorizes the operations of one request and reports those that are denied."""

    __slots__ = ("_on_denied", "header", "permissions")

    def __init__(self, header: RequestHeader, client: ClientPermissions, on_denied: Callable[[Denial], None]) -> None:
        self.header = header
        self.permissions = client
        self._on_denied = on_denied

    def may(self, operation: Operation, kind: ResourceType, name: str, *, quiet: bool = False) -> bool:
        """Return whether *operation* is allowed on the resource, and report a denial unless *quiet* is set.

        Use *quiet* if the client did not name the resource, or if another ACL may suffice.
        """
        decision = self.permissions.decide(operation, kind, name)
        if not decision.allowed and not quiet:
            self._on_denied(Denial(self.header, operation, kind, name, decision.acl))
        return decision.allowed

    def may_write(self, topic: str) -> bool:
        """Authorize a write to *topic*. On the hot path, where it is allowed, this is a single cache lookup."""
        return self.permissions.may_write(topic) or self.topic(Operation.WRITE, topic)

    def may_read(self, topic: str) -> bool:
        return self.permissions.may_read(topic) or self.topic(Operation.READ, topic)

    def cluster(self, operation: Operation, *, quiet: bool = False) -> bool:
        return self.may(operation, ResourceType.CLUSTER, CLUSTER_NAME, quiet=quiet)

    def topic(self, operation: Operation, name: str, *, quiet: bool = False) -> bool:
        return self.may(operation, ResourceType.TOPIC, name, quiet=quiet)

    def group(self, operation: Operation, name: str, *, quiet: bool = False) -> bool:
        return self.may(operation, ResourceType.GROUP, name, quiet=quiet)

    def transaction(self, operation: Operation, name: str, *, quiet: bool = False) -> bool:
        return self.may(operation, ResourceType.TRANSACTIONAL_ID, name, quiet=quiet)


# --- Wraps each API handler in an authorization check, and provides the helpers that the checks share.
# A check removes the unauthorized parts of a request, passes the rest to the handler, and adds an error to the response
# for each removed part. Without an authorizer, the handlers are not wrapped.
YIELD_EVERY: Final = 500
"""Request elements processed before yielding to the event loop."""

Fields = dict[str, Any]
Response = Mapping[str, Any]
Proceed = Callable[[Any], Awaitable[Response]]
"""Calls the handler with the given request and the original header."""
ApiCheck = Callable[[RequestAuth, Any, Proceed], Awaitable[Response]]
Handler = Callable[[RequestHeader, Any], Awaitable[Any]]


def with_authorization(
    table: Mapping[ApiKey, Handler], checks: Mapping[ApiKey, ApiCheck], authorizer: Authorizer
) -> dict[ApiKey, Handler]:
    """Wrap every handler in its check. Raise KeyError if one has none, so that no API is left open by mistake."""
    return {key: with_check(handler, checks[key], authorizer.for_request) for key, handler in table.items()}


def with_check(handler: Handler, check: ApiCheck, auth_for: Callable[[RequestHeader], RequestAuth]) -> Handler:
    async def handle(header: RequestHeader, request: Any) -> Any:
        return await check(auth_for(header), request, lambda permitted: handler(header, permitted))

    return handle


def with_fields(request: Any, **fields: object) -> Any:
    """Return a copy of the request with *fields* replaced, ignoring those that its version does not have."""
    names = {field.name for field in dataclasses.fields(request)}
    return dataclasses.replace(request, **{name: value for name, value in fields.items() if name in names})


async def split(rows: Iterable[Any], allowed: Callable[[Any], bool]) -> tuple[list[Any], list[Any]]:
    """Split *rows* into the allowed and the denied ones, yielding to the event loop if there are many."""
    sides: tuple[list[Any], list[Any]] = [], []
    async for row in iter_yielding(rows, YIELD_EVERY):
        sides[not allowed(row)].append(row)
    return sides
