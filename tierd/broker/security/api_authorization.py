"""Wraps each API handler in an authorization check, and provides the helpers that the checks share.

A check removes the unauthorized parts of a request, passes the rest to the handler, and adds an error to the response
for each removed part. Without an authorizer, the handlers are not wrapped.
"""

import dataclasses
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final

from tierd.broker.common.tasks import iter_yielding
from tierd.broker.security.authorizer import Authorizer
from tierd.broker.security.permissions import RequestAuth
from tierd.wire.api_versions import ApiKey
from tierd.wire.header import RequestHeader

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
