"""The ACL authorizer: stores ACLs in the broker's database (the registry) and caches each client's permissions."""

import asyncio
from collections.abc import Callable, Collection, Sequence
from typing import Final

from tierd.base.errors import TierdError
from tierd.base.session import Principal, Session
from tierd.broker.common.audit_log import Denial
from tierd.broker.common.tasks import BackgroundTasks
from tierd.broker.partitions.registry import Registry
from tierd.broker.security.acl_binding import AclBinding, AclFilter
from tierd.broker.security.acl_index import AclIndex
from tierd.broker.security.permissions import ClientPermissions, OriginLookup, RequestAuth
from tierd.wire.header import RequestHeader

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
