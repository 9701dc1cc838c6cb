"""The first requests on a socket: ApiVersions, and the SASL login."""

import math
from contextlib import suppress
from typing import Any, Final

from tierd import __version__
from tierd.kafka_client.broker_socket import NOT_KAFKA, BrokerSocket
from tierd.kafka_client.messages import DECODE_ERRORS, Api, build_request, decode_response
from tierd.kafka_client.sasl import Login, LoginRefused
from tierd.kafka_client.source_cluster import AuthenticationFailed, RequestFailed, error_name
from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import BadFrame, ErrorCode

_API_VERSIONS: Final = (ApiKey.API_VERSIONS, range(3, 4)), (ApiKey.API_VERSIONS, range(1))
"""Version 3 tells the broker the client's name, and every broker has version 0."""
_SASL_HANDSHAKE: Final = ApiKey.SASL_HANDSHAKE, range(1, 2)
_SASL_AUTHENTICATE: Final = ApiKey.SASL_AUTHENTICATE, range(3)


async def fetch_versions(socket: BrokerSocket) -> dict[int, range]:
    """Return the versions that the broker offers, by API key."""
    failure: Exception = BadFrame(NOT_KAFKA)
    for api in _API_VERSIONS:
        request = build_request(api, client_software_name="tierd", client_software_version=__version__)
        response = await socket.exchange(request)
        with suppress(*DECODE_ERRORS):  # Kafka refuses in the format of version 0, and other servers in none.
            result = decode_response(response)
            if not result.error_code:
                return {row.api_key: range(row.min_version, row.max_version + 1) for row in result.api_keys}
            failure = RequestFailed(f"ApiVersions failed with {error_name(result.error_code)}")
    raise failure


async def log_in(socket: BrokerSocket, login: Login) -> float:
    """Return the lifetime of the session in seconds, which may be infinite. Raises AuthenticationFailed."""
    lifetime_s = 0.0

    async def exchange(message: bytes) -> bytes:
        nonlocal lifetime_s
        result = await _call(socket, _SASL_AUTHENTICATE, auth_bytes=message)
        if result.error_code:
            raise LoginRefused(result.error_message or error_name(result.error_code))
        if hasattr(result, "session_lifetime"):
            lifetime_s = result.session_lifetime.total_seconds()
        return bytes(result.auth_bytes)

    try:
        await _select_mechanism(socket, login.mechanism)
        await login.authenticate(exchange)
    except LoginRefused as refusal:
        name = "IAM" if login.is_iam else login.mechanism
        raise LoginRefused(f"the broker refused the {name} login: {refusal}") from None
    except DECODE_ERRORS as error:
        raise BadFrame(f"invalid response to the login: {error}") from None
    return lifetime_s if lifetime_s > 0 else math.inf


async def _select_mechanism(socket: BrokerSocket, mechanism: str) -> None:
    result = await _call(socket, _SASL_HANDSHAKE, mechanism=mechanism)
    if result.error_code == ErrorCode.UNSUPPORTED_SASL_MECHANISM:
        offered = ", ".join(result.mechanisms) or "none"
        raise AuthenticationFailed(f"the broker does not accept sasl.mechanism={mechanism}; it offers {offered}")
    if result.error_code:
        raise RequestFailed(f"SaslHandshake failed with {error_name(result.error_code)}; check security.protocol")


async def _call(socket: BrokerSocket, api: Api, **fields: object) -> Any:
    return decode_response(await socket.exchange(build_request(api, **fields)))
