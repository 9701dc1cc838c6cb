"""Control socket handlers for `tierd users`."""

import base64
from collections.abc import Collection, Mapping

from tierd.broker.common.audit_log import Auditor
from tierd.broker.network.sasl.credential_store import CredentialKey, CredentialStore
from tierd.broker.network.sasl.scram import Credential, Mechanism
from tierd.web.control_socket import Handler, Progress, Request, Response


class UserCommands:
    """Lists and changes SCRAM credentials, and audits the changes. Event loop thread only."""

    def __init__(self, users: CredentialStore, audit: Auditor | None) -> None:
        self._users = users
        self._audit = audit

    def handlers(self) -> dict[str, Handler]:
        return {"users": self._list, "change users": self._change}

    async def _list(self, request: Request, progress: Progress) -> Response:
        credentials = sorted((await self._users.all()).items())
        return Response([[user, int(mechanism), stored.iterations] for (user, mechanism), stored in credentials])

    async def _change(self, request: Request, progress: Progress) -> Response:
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
            await self._audit.run_shielded(self._change_and_audit(self._audit, updated, removed))
        return Response(None)

    async def _change_and_audit(
        self, audit: Auditor, updated: Mapping[CredentialKey, Credential], removed: Collection[CredentialKey]
    ) -> None:
        await self._users.change(updated, removed)
        for user in sorted({user for user, _ in [*updated, *removed]}):
            audit.control_command("alter user", {"user": user})
