"""Obtains tokens with OAuth's client credentials grant.

librdkafka has this grant too, but its clients cannot be closed while a request for a token hangs.
"""

import json
import re
import time
from base64 import b64encode
from collections.abc import Mapping
from http.client import HTTPException
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import Request, urlopen

import jwt

from tierd.kafka_client.java_login import OAUTH
from tierd.kafka_client.tls import load_token_endpoint_tls
from tierd.kafka_client.token_cache import Token, TokenUnavailable

TIMEOUT_S = 10.0
_MAX_RESPONSE_BYTES = 1024 * 1024
_FAILED = f"cannot obtain a token from {OAUTH}token.endpoint.url"


class OidcClient:
    def __init__(self, properties: Mapping[str, str]) -> None:
        """Raises UsageError."""
        self._properties = properties
        self._tls = load_token_endpoint_tls(properties)
        pairs = (item.partition("=") for item in re.split(r"(?<!\\),", properties.get(f"{OAUTH}extensions", "")))
        self.extensions = {name.strip(): value.strip().replace(r"\,", ",") for name, _, value in pairs if name.strip()}

    def fetch(self) -> Token:
        """Blocks. Raises TokenUnavailable, which never quotes more of a response than its error code."""
        requested_at_s = time.time()
        try:
            document = json.loads(self._post())
            value = document["access_token"]
            if not re.fullmatch(r"[!-~]+", value):
                raise ValueError
            if "expires_in" in document:
                return Token(value, requested_at_s + int(document["expires_in"]))
            return Token(value, int(jwt.decode(value, options={"verify_signature": False})["exp"]))
        except ValueError, KeyError, TypeError, OverflowError, RecursionError, jwt.PyJWTError:
            raise TokenUnavailable(f"{_FAILED}: the response is not an access token with an expiry") from None

    def _post(self) -> bytes:
        client_id, secret, scope, audience, url = (
            self._properties.get(OAUTH + name, "")
            for name in ("client.id", "client.secret", "scope", "audience", "token.endpoint.url")
        )
        fields = {"grant_type": "client_credentials", "scope": scope, "audience": audience}
        form = urlencode({name: value for name, value in fields.items() if value}).encode()
        try:
            request = Request(url, form, {"Accept": "application/json", "User-Agent": "tierd"})  # noqa: S310 (http or https)
            login = b64encode(f"{client_id}:{secret}".encode()).decode()
            request.add_unredirected_header("Authorization", f"Basic {login}")
            try:
                with urlopen(request, timeout=TIMEOUT_S, context=self._tls.current()) as response:  # noqa: S310
                    return bytes(response.read(_MAX_RESPONSE_BYTES))
            except HTTPError as error:
                with error:
                    code = re.search(rb'"error"\s*:\s*"((?:in|un|access_)[a-z_]{1,40})"', error.read(4096))
                cause = f"HTTP {error.code}" + (f" ({code[1].decode()})" if code else "")
                cause += "; check the client id, the secret and the scope" if error.code in (400, 401, 403) else ""
        except OSError as error:
            cause = str(getattr(error, "reason", error))
        except HTTPException, ValueError:
            cause = "the URL is invalid, or the response is not HTTP"
        raise TokenUnavailable(f"{_FAILED}: {cause}")
