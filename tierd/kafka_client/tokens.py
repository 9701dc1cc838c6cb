"""The tokens of an OAUTHBEARER login: their sources, and the cache that keeps one valid."""

import json
import logging
import os
import re
import threading
import time
import weakref
from base64 import b64encode, urlsafe_b64encode
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple
from urllib.error import HTTPError
from urllib.parse import urlencode

from tierd.base.errors import TierdError
from tierd.base.text import printable
from tierd.kafka_client.java_login import JAAS, OAUTH, has_client_credentials, parse_jaas
from tierd.kafka_client.tls import load_token_endpoint_tls

log = logging.getLogger(__name__)

# --- Chooses where the tokens of an OAUTHBEARER login come from, for both client libraries.
_OIDC_NAMES = (
    "method",
    "client.id",
    "client.secret",
    "scope",
    "audience",
    "extensions",
    "token.endpoint.url",
    "sub.claim.name",
)


def is_oidc_property(name: str, value: str) -> bool:
    """Return whether `OidcClient` honors the property."""
    is_default_grant = (name, value) == (f"{OAUTH}grant.type", "client_credentials")
    return is_default_grant or (name.startswith(OAUTH) and name.removeprefix(OAUTH) in _OIDC_NAMES)


def is_token_login(properties: Mapping[str, str]) -> bool:
    """Return whether tierd obtains the tokens itself: for MSK's IAM, and for OIDC with client credentials."""
    return JAAS in properties or (
        properties.get("security.protocol", "").upper().startswith("SASL")
        and properties.get("sasl.mechanism") == "OAUTHBEARER"
        and has_client_credentials(properties)
        and all(is_oidc_property(name, value) for name, value in properties.items() if name.startswith(OAUTH))
    )


def create_token_cache(properties: Mapping[str, str]) -> TokenCache | None:
    """Return None unless `is_token_login`. Raises UsageError."""
    if not is_token_login(properties):
        return None
    if JAAS in properties:
        return TokenCache(IamSigner(properties).sign)

    client = OidcClient(properties)
    return TokenCache(client.fetch, client.extensions)


# --- Keeps an OAUTHBEARER token valid, so that a login never waits for the service that issues it.
_MIN_DELAY_S = 0.5
_MAX_RETRY_DELAY_S = 10.0
_MAX_DELAY_S = 3600.0


class TokenUnavailable(TierdError):
    """There is no valid token for a login. Further attempts to obtain one follow."""


class Token(NamedTuple):
    value: str
    expires_at_s: float

    def __repr__(self) -> str:
        return "Token(secret)"


class TokenCache:
    """From its first use until it is collected, renews the token in a thread when half of its lifetime has passed.

    After a failure, the old token is used until it expires. Thread-safe.
    """

    def __init__(self, fetch: Callable[[], Token], extensions: Mapping[str, str] | None = None) -> None:
        """*fetch* blocks, and raises TokenUnavailable."""
        self._fetch = fetch
        self.extensions = dict(extensions or {})
        """The SASL extensions that accompany each token."""
        self._token: Token | None = None
        self.failure = ""
        """Why the last attempt has failed, if it has."""
        self._retry_delay_s = _MIN_DELAY_S
        self._started = threading.Lock()
        self._attempted = threading.Event()

    def get(self, timeout_s: float = 0) -> Token:
        """Return a valid token, or raise TokenUnavailable. Only the first attempt to obtain one is waited for."""
        if self._started.acquire(blocking=False):
            self._schedule(0)
        self._attempted.wait(timeout_s)
        if (token := self._token) is None or token.expires_at_s <= time.time():
            raise TokenUnavailable(self.failure or "cannot log in: the token service has not responded yet")
        return token

    def _schedule(self, delay_s: float) -> None:
        renew = weakref.WeakMethod(self._renew)
        timer = threading.Timer(delay_s, lambda: (method := renew()) and method())
        timer.daemon = True
        timer.start()

    def _renew(self) -> None:
        delay_s = self._retry_delay_s
        try:
            if (token := self._fetch()).expires_at_s <= time.time():
                raise TokenUnavailable("cannot log in: the new token has expired already; check this host's clock")
            self._token, self.failure, self._retry_delay_s = token, "", _MIN_DELAY_S
            delay_s = min(max((token.expires_at_s - time.time()) / 2, _MIN_DELAY_S), _MAX_DELAY_S)
        except TokenUnavailable as error:
            if self._token is not None and not self.failure:
                log.warning("%s; using the current token until it expires", error)
            self.failure, self._retry_delay_s = str(error), min(2 * delay_s, _MAX_RETRY_DELAY_S)
        finally:
            self._attempted.set()
            self._schedule(delay_s)


# --- Obtains tokens with OAuth's client credentials grant.
# librdkafka has this grant too, but its clients cannot be closed while a request for a token hangs.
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
        import jwt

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
        from http.client import HTTPException
        from urllib.request import Request, urlopen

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


# --- The token of Amazon MSK's IAM login: a presigned URL for the action `kafka-cluster:Connect`.
_BROKER_REGION = re.compile(r"\.kafka(?:-[a-z]+)?\.([a-z]+(?:-[a-z]+)+-\d+)\.")
_SIGNED_FOR_S = 900
_USED_FOR_S = 300
"""A token ends with its credentials, and those of an instance may be replaced only five minutes before they expire."""
_USED_WITHOUT_RENEWAL_FOR_S = 30
"""The token cache signs again after half of this, which retries the source of the credentials."""
_TIMEOUT_S = 10


class IamSigner:
    """Signs with the credentials that botocore finds. Use it from one thread at a time.

    While their source fails, it signs with the last ones. AWS may accept those past their expiry, so MSK decides.
    """

    def __init__(self, properties: Mapping[str, str]) -> None:
        self._options = parse_jaas(properties[JAAS]).options
        match = _BROKER_REGION.search(properties["bootstrap.servers"].lower())
        self._region = match[1] if match else os.environ.get("AWS_REGION")
        self._credentials: Any = None
        self._keys: Any = None
        self._is_failing = False

    def sign(self) -> Token:
        """Blocks while botocore obtains credentials. Raises TokenUnavailable."""
        # botocore is slow to import.
        failure = self._renew_keys()
        if self._keys is None:
            raise TokenUnavailable(f"cannot sign MSK's IAM login: {failure}")
        from botocore.auth import SigV4QueryAuth
        from botocore.awsrequest import AWSRequest

        if failure is not None and not self._is_failing:
            log.warning("cannot obtain new credentials for MSK's IAM login, keeping the previous ones: %s", failure)
        self._is_failing = failure is not None
        url = f"https://kafka.{self._region}.amazonaws.com/"
        request = AWSRequest("GET", url, params={"Action": "kafka-cluster:Connect"})
        SigV4QueryAuth(self._keys, "kafka-cluster", str(self._region), _SIGNED_FOR_S).add_auth(request)
        value = urlsafe_b64encode(f"{request.url}&User-Agent=tierd".encode()).decode().rstrip("=")
        return Token(value, time.time() + (_USED_WITHOUT_RENEWAL_FOR_S if self._is_failing else _USED_FOR_S))

    def _renew_keys(self) -> str | None:
        """Return why the keys are not current, or None."""
        try:
            from botocore.credentials import RefreshableCredentials

            # Renewable credentials keep their role session name. MSK refuses a new one in a re-authentication.
            if not isinstance(self._credentials, RefreshableCredentials):
                self._credentials = self._load_credentials()
            self._keys = self._credentials.get_frozen_credentials()
            if isinstance(self._credentials, RefreshableCredentials) and self._credentials.refresh_needed(0):
                raise TokenUnavailable("the AWS credentials have expired")  # botocore hides a failed refresh
        except Exception as error:  # noqa: BLE001 (each source of credentials has errors of its own)
            from botocore.exceptions import BotoCoreError, ClientError

            self._credentials = None
            is_safe = isinstance(error, BotoCoreError | ClientError | TierdError | OSError)
            return printable(str(error), 400) if is_safe else type(error).__name__
        return None

    def _load_credentials(self) -> Any:
        from botocore.session import Session

        options, profile = self._options, self._options.get("awsProfileName")
        self._region = self._region or Session(profile=profile).get_config_variable("region")
        if not self._region:
            raise TokenUnavailable("the broker's host name has no region; set AWS_REGION")
        from botocore.config import Config

        from tierd.remote.stores.s3.credentials import CredentialChain

        region = options.get("awsStsRegion", self._region)
        transport = Config(region, connect_timeout=_TIMEOUT_S, read_timeout=_TIMEOUT_S, retries={"max_attempts": 0})
        chain = CredentialChain(profile, region, transport, None, 1000 * _TIMEOUT_S)
        if (credentials := chain.load()) is None:
            raise TokenUnavailable(f"no AWS credentials were found; attach a role, or set awsProfileName in {JAAS}")
        if "awsRoleArn" not in options:
            return credentials
        from botocore.credentials import AssumeRoleCredentialFetcher, DeferredRefreshableCredentials

        arguments = {"RoleSessionName": options.get("awsRoleSessionName", "tierd")}
        if "awsRoleExternalId" in options:
            arguments["ExternalId"] = options["awsRoleExternalId"]
        role = AssumeRoleCredentialFetcher(chain.create_client, credentials, options["awsRoleArn"], arguments)
        return DeferredRefreshableCredentials(role.fetch_credentials, "assume-role")
