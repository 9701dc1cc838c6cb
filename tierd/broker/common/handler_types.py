"""The signature of the handlers of all APIs except Produce and Fetch."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from kio.static.protocol import ResponsePayload

from tierd.protocol.primitives import RequestHeader

ControlHandler = Callable[[RequestHeader, Any], Awaitable[Mapping[str, object] | ResponsePayload]]
"""Takes a decoded request. Returns a response of the same version, or the plain field values for `make_response`."""
