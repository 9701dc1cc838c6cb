"""Control socket handlers for `tierd users`."""

import base64
from collections.abc import Collection, Mapping

from tierd.broker.sasl.scram import Credential, Mechanism
from tierd.broker.sasl.users import Key, Users
from tierd.broker.security.audit import Audit
from tierd.web.control import Handler, Outcome, Progress, Request


class UserVerbs:
    """Event loop thread only."""

    def __init__(self, users: Users, audit: Audit | None) -> None:
        self._users = users
        self._audit = audit

    def handlers(self) -> dict[str, Handler]:
        return {"users": self._list, "change users": self._change}

    async def _list(self, request: Request, progress: Progress) -> Outcome:
        credentials = sorted((await self._users.all()).items())
        return Outcome([[user, int(mechanism), stored.iterations] for (user, mechanism), stored in credentials])

    async def _change(self, request: Request, progress: Progress) -> Outcome:
        updated = {
            (user, Mechanism(mechanism)): Credential(
                base64.b64decode(salt), iterations, base64.b64decode(stored), base64.b64decode(server)
            )
            for user, mechanism, iterations, salt, stored, server in request["kept"]
        }
        removed = [(user, Mechanism(mechanism)) for user, mechanism in request["dropped"]]
        if self._audit is None:
            await self._users.change(updated, removed)
        else:
            await self._audit.whole(self._change_and_audit(self._audit, updated, removed))
        return Outcome(None)

    async def _change_and_audit(
        self, audit: Audit, updated: Mapping[Key, Credential], removed: Collection[Key]
    ) -> None:
        await self._users.change(updated, removed)
        for user in sorted({user for user, _ in [*updated, *removed]}):
            audit.by_hand("alter user", {"user": user})
