"""SASL/OAUTHBEARER (RFC 7628). JWTs are verified against a local JWKS file; no network requests are made."""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import jwt

from tierd.base.bounded_input import LimitExceeded, parse_json
from tierd.base.errors import CorruptFile, StartRefused, TierdError
from tierd.broker.network.sasl.scram import AuthenticationFailed
from tierd.config.input_files import MAX_CREDENTIAL_BYTES, read_input_file
from tierd.config.listeners import OAuth

_ALGORITHMS: Final = {
    "RSA": frozenset({"RS256", "RS384", "RS512", "PS256", "PS384", "PS512"}),
    "EC": frozenset({"ES256", "ES384", "ES512"}),
}
"""The permitted algorithms for each key type, so that a token cannot choose how its key is interpreted."""
_INVALID_TOKEN: Final = b'{"status":"invalid_token"}'
# The quantifiers are possessive, so that an unauthenticated client cannot stall the event loop through backtracking.
_PAIR: Final = rb"[A-Za-z]++=[^\x01]*+\x01"
_TOKEN: Final = rb"auth=[Bb]earer ++([A-Za-z0-9._~+/=-]++)\x01"
_INITIAL: Final = re.compile(
    rb"n,(?:a=([^,\x00\x01]*+))?,\x01(?>(?!auth=)" + _PAIR + b")*+" + _TOKEN + b"(?>" + _PAIR + rb")*+\x01"
)


class JwksError(TierdError):
    """The JWKS file is unreadable or contains no usable signing key."""


class InvalidToken(ValueError):
    """A token failed validation. The message gives the reason and never contains the token."""


@dataclass(frozen=True, slots=True)
class Bearer:
    user: str
    expires_ms: int
    """Wall-clock expiry time, including the permitted clock skew."""


class TokenValidator:
    """Validates the JWTs of one listener against its keys and expected claims."""

    def __init__(self, settings: OAuth) -> None:
        """Load the JWKS file, and refuse to start if it is unusable."""
        assert settings.jwks is not None
        self._settings = settings
        self._file = settings.jwks
        audience = [name.strip() for name in (settings.audience or "").split(",")]
        self._audience = [name for name in audience if name] or None
        try:
            self._keys = read_keys(self._file)
        except JwksError as error:
            raise StartRefused(f"cannot enable OAUTHBEARER: {error}") from error

    @property
    def files(self) -> list[Path]:
        return [self._file]

    def renew(self) -> None:
        """Reload the keys. If that raises JwksError, the old keys stay in use. Thread-safe."""
        self._keys = read_keys(self._file)

    def check(self, token: str) -> Bearer:
        """Return the token's identity, or raise InvalidToken."""
        settings, claim = self._settings, self._settings.sub_claim
        try:
            header = jwt.get_unverified_header(token)
            claims = jwt.decode(
                token,
                self._key_for(header),
                algorithms=[header["alg"]],
                audience=self._audience,
                issuer=settings.issuer,
                leeway=settings.clock_skew_s,
                options={"require": ["exp", "iat", *(["iss"] if settings.issuer else [])]},
            )
        except jwt.PyJWTError as error:
            raise InvalidToken(str(error)) from error
        user = claims.get(claim)
        if not isinstance(user, str) or not user or not _is_encodable(user):
            raise InvalidToken(f"claim {claim} is not a valid user name")
        return Bearer(user, (int(claims["exp"]) + settings.clock_skew_s) * 1000)

    def _key_for(self, header: dict[str, Any]) -> jwt.Key:
        """Return the key with the token's key id. A token without one is accepted only if there is a single key."""
        key_id = header.get("kid")
        keys = [key for key in self._keys if key_id is None or key.key_id == key_id]
        if len(keys) != 1:
            raise InvalidToken("the JWKS file has no unique key for the token's key id")
        # "alg" can be any JSON value, including an unhashable one.
        if str(header.get("alg")) not in _ALGORITHMS[str(keys[0].key_type)]:
            raise InvalidToken("the token's algorithm does not match its key type")
        return jwt.Key.load(keys[0].key, header["alg"])


def _is_encodable(name: str) -> bool:
    """Return whether *name* can be encoded as UTF-8. JSON strings may contain unpaired surrogates."""
    return all(not "\ud800" <= char <= "\udfff" for char in name)


def read_keys(path: Path) -> list[jwt.PyJWK]:
    """Return the signing keys in a JWKS file. Raise JwksError if there are none."""
    try:
        rows = parse_json(read_input_file(path, MAX_CREDENTIAL_BYTES), str(path))["keys"]
    except OSError as error:
        raise JwksError(f"{path}: {error.strerror}") from error
    except LimitExceeded as error:
        raise JwksError(str(error)) from error
    except (CorruptFile, KeyError, TypeError) as error:
        raise JwksError(f"{path}: not a JSON Web Key Set") from error
    keys = [key for row in rows if (key := _key(row)) is not None] if isinstance(rows, list) else []
    if not keys:
        raise JwksError(f"{path}: contains no RSA or EC signing key")
    return keys


def _key(row: Any) -> jwt.PyJWK | None:
    """Parse a JWK. Return None if it is invalid, not an RSA or EC key, or not meant for signatures."""
    if not isinstance(row, dict) or row.get("kty") not in _ALGORITHMS or row.get("use", "sig") != "sig":
        return None
    try:
        return jwt.PyJWK(row)
    except jwt.PyJWTError:
        return None


class OAuthBearerExchange:
    """The server side of an OAUTHBEARER exchange. It takes one client message, or two if the token is rejected."""

    def __init__(self, tokens: TokenValidator) -> None:
        self._tokens = tokens
        self._rejection: str | None = None
        self.user: str | None = None
        self.expires_ms: int | None = None

    async def step(self, token: bytes) -> bytes:
        if self._rejection is not None:
            raise AuthenticationFailed(self._rejection, client_message=_INVALID_TOKEN.decode())
        match = _INITIAL.fullmatch(token)
        if match is None:
            raise AuthenticationFailed("malformed OAUTHBEARER message")
        try:
            bearer = self._tokens.check(match[2].decode("ascii"))
        except InvalidToken as error:
            self._rejection = f"token rejected: {error}"
            return _INVALID_TOKEN  # the client must acknowledge this before the exchange fails
        if match[1] and match[1] != bearer.user.encode():
            text = "Authentication failed: Client requested an authorization id that is different from the token's"
            raise AuthenticationFailed("authorization id differs from token", client_message=text, user=bearer.user)
        self.user, self.expires_ms = bearer.user, bearer.expires_ms
        return b""
