"""Handlers for the SCRAM credential APIs (KIP-554), and for SASL requests sent outside an authentication."""

from collections import Counter
from typing import Any

from tierd.base.errors import DiskFull, TierdError
from tierd.broker.common.ports import ApiError, Fields, Handler
from tierd.broker.network.sasl.scram import (
    MAX_ITERATIONS,
    MIN_ITERATIONS,
    Credential,
    CredentialKey,
    CredentialStore,
    Mechanism,
    derive_credential,
)
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.primitives import RequestHeader


class CredentialHandlers:
    """Handles the SCRAM credential APIs, and rejects SASL requests sent outside an authentication.

    The error texts are Kafka's.
    """

    def __init__(self, users: CredentialStore) -> None:
        self._users = users

    def table(self) -> dict[ApiKey, Handler]:
        return {
            ApiKey.SASL_HANDSHAKE: self._handshake,
            ApiKey.SASL_AUTHENTICATE: self._authenticate,
            ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS: self._describe,
            ApiKey.ALTER_USER_SCRAM_CREDENTIALS: self._alter,
        }

    async def _handshake(self, header: RequestHeader, request: Any) -> Fields:
        return {"error_code": ErrorCode.ILLEGAL_SASL_STATE, "mechanisms": ()}

    async def _authenticate(self, header: RequestHeader, request: Any) -> Fields:
        text = "SaslAuthenticate request received after successful authentication"
        return {"error_code": ErrorCode.ILLEGAL_SASL_STATE, "error_message": text, "auth_bytes": b""}

    async def _describe(self, header: RequestHeader, request: Any) -> Fields:
        try:
            credentials = await self._users.all()
        except (TierdError, OSError) as error:
            return {"error_code": ErrorCode.KAFKA_STORAGE_ERROR, "error_message": str(error), "results": ()}
        by_user: dict[str, list[Fields]] = {}
        for (user, mechanism), credential in sorted(credentials.items()):
            by_user.setdefault(user, []).append({"mechanism": int(mechanism), "iterations": credential.iterations})
        requested = Counter([row.name for row in request.users or ()] or list(by_user))
        rows = [_describe_user(user, n, by_user) for user, n in requested.items()]
        return {"error_code": ErrorCode.NONE, "error_message": "", "results": rows}

    async def _alter(self, header: RequestHeader, request: Any) -> Fields:
        try:
            existing = await self._users.all()
            upserts, deletes, errors = _parse_changes(request, existing)
            if upserts or deletes:
                await self._users.change(upserts, deletes)
        except (TierdError, OSError) as error:
            is_disk_error = isinstance(error, (DiskFull, OSError))
            code = ErrorCode.KAFKA_STORAGE_ERROR if is_disk_error else ErrorCode.UNKNOWN_SERVER_ERROR
            names = dict.fromkeys([row.name for row in (*request.deletions, *request.upsertions)])
            return {"results": [_result(name, code, str(error)) for name in names]}
        done = dict.fromkeys(user for user, _ in (*upserts, *deletes))
        rows = [_result(user, error.code, str(error)) for user, error in errors.items()]
        return {"results": [*rows, *(_result(user, ErrorCode.NONE, None) for user in done)]}


def _result(user: str, code: ErrorCode, text: str | None) -> Fields:
    return {"user": user, "error_code": code, "error_message": text}


def _describe_user(user: str, count: int, by_user: dict[str, list[Fields]]) -> Fields:
    code, text = ErrorCode.NONE, ""
    if count > 1:
        code = ErrorCode.DUPLICATE_RESOURCE
        text = f"Cannot describe SCRAM credentials for the same user twice in a single request: {user}"
    elif user not in by_user:
        code = ErrorCode.RESOURCE_NOT_FOUND
        text = f"Attempt to describe a user credential that does not exist: {user}"
    infos = by_user[user] if code is ErrorCode.NONE else ()
    return {"user": user, "error_code": code, "error_message": text, "credential_infos": infos}


def _parse_changes(
    request: Any, existing: dict[CredentialKey, Credential]
) -> tuple[dict[CredentialKey, Credential], list[CredentialKey], dict[str, ApiError]]:
    """Return the upserts, the deletions and the errors by user. One error cancels all changes for that user."""
    rows = (*request.deletions, *request.upsertions)
    counts = Counter((row.name, row.mechanism) for row in rows)
    upserts: dict[CredentialKey, Credential] = {}
    deletes: list[CredentialKey] = []
    errors: dict[str, ApiError] = {}
    for row in rows:
        try:
            key = _validate_key(row.name, row.mechanism, counts)
            if hasattr(row, "iterations"):
                upserts[key] = _to_credential(key[1], row)
            elif key in existing:
                deletes.append(key)
            else:
                text = "Attempt to delete a user credential that does not exist"
                raise ApiError(ErrorCode.RESOURCE_NOT_FOUND, text)
        except ApiError as error:
            errors.setdefault(row.name, error)
    upserts = {key: credential for key, credential in upserts.items() if key[0] not in errors}
    return upserts, [key for key in deletes if key[0] not in errors], errors


def _validate_key(user: str, mechanism: int, counts: Counter[tuple[str, int]]) -> CredentialKey:
    if not user:
        raise ApiError(ErrorCode.UNACCEPTABLE_CREDENTIAL, "Username must not be empty")
    if mechanism not in list(Mechanism):
        raise ApiError(ErrorCode.UNSUPPORTED_SASL_MECHANISM, "Unknown SCRAM mechanism")
    if counts[(user, mechanism)] > 1:
        text = "A user credential cannot be altered twice in the same request"
        raise ApiError(ErrorCode.DUPLICATE_RESOURCE, text)
    return user, Mechanism(mechanism)


def _to_credential(mechanism: Mechanism, row: Any) -> Credential:
    if row.iterations > MAX_ITERATIONS:
        raise ApiError(ErrorCode.UNACCEPTABLE_CREDENTIAL, "Too many iterations")
    if row.iterations < MIN_ITERATIONS:
        raise ApiError(ErrorCode.UNACCEPTABLE_CREDENTIAL, "Too few iterations")
    return derive_credential(mechanism, bytes(row.salted_password), bytes(row.salt), row.iterations)
