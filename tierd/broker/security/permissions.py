"""Authorization decisions for one client (cached) and for one request (with reporting of denials)."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

from tierd.base.session import Session
from tierd.broker.common.acl_operations import operation_bits
from tierd.broker.common.audit_log import Denial
from tierd.broker.security.acl_binding import CLUSTER_NAME
from tierd.broker.security.acl_index import AccessRequest, AclIndex, Decision
from tierd.remote.metadata.displaced_topics import may_have_origin
from tierd.wire.acl_codes import Operation, ResourceType
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader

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
