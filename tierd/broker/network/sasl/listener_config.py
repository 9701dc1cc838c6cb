"""The SASL configuration of a listener: its mechanisms, session lifetime and sources of credentials."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from tierd.base.clock import Clock
from tierd.base.log_output import FailureLogThrottle
from tierd.broker.common.audit_log import Auditor, LogRateLimiter
from tierd.broker.common.counters import Counters
from tierd.broker.network.sasl.credential_store import CredentialStore
from tierd.broker.network.sasl.exchange import SaslExchange
from tierd.broker.network.sasl.plain import PlainExchange
from tierd.broker.network.sasl.scram import Mechanism, ScramExchange
from tierd.config.listeners import MECHANISMS, Sasl
from tierd.config.topic_settings import DAY_MS

if TYPE_CHECKING:
    from tierd.broker.network.sasl.oauthbearer import TokenValidator


_MAX_LIFETIME_MS: Final = 3650 * DAY_MS
"""Upper limit on a session's lifetime, because a token can carry an arbitrarily large expiry time."""


def load_token_validator(settings: Sasl) -> TokenValidator | None:
    """Return a token validator if OAUTHBEARER is enabled. Refuse to start if its key file is unusable."""
    if "OAUTHBEARER" not in settings.mechanisms:
        return None
    from tierd.broker.network.sasl.oauthbearer import TokenValidator  # slow to import and rarely needed

    return TokenValidator(settings.oauth)


@dataclass(frozen=True, slots=True)
class SaslListenerConfig:
    """The SASL state that all connections of one listener share."""

    settings: Sasl
    users: CredentialStore
    tokens: TokenValidator | None
    clock: Clock
    counters: Counters
    log_limiter: LogRateLimiter
    """Limits failure log lines, so that a client that tries many names cannot fill the disk."""
    audit: Auditor | None = None
    failures: FailureLogThrottle = field(default_factory=FailureLogThrottle)
    """Suppresses repeated log lines, because failing clients retry many times a second."""

    @property
    def mechanisms(self) -> list[str]:
        """The enabled mechanisms, as listed in the handshake response."""
        return [name for name in MECHANISMS if name in self.settings.mechanisms]

    @property
    def requires_password(self) -> bool:
        """Whether every enabled mechanism requires a user with a password."""
        return "OAUTHBEARER" not in self.settings.mechanisms

    def begin(self, mechanism: str) -> SaslExchange | None:
        """Start an exchange. Return None if *mechanism* is not enabled."""
        if mechanism not in self.settings.mechanisms:
            return None
        if mechanism == "PLAIN":
            return PlainExchange(self.users.check)
        if mechanism == "OAUTHBEARER":
            from tierd.broker.network.sasl.oauthbearer import OAuthBearerExchange

            assert self.tokens is not None
            return OAuthBearerExchange(self.tokens)
        return ScramExchange(Mechanism.named(mechanism), self.users.credential_or_decoy)

    def lifetime_ms(self, expires_ms: int | None) -> int | None:
        """Return the lifetime of a session that is authenticated now, or None if it is unlimited."""
        max_ms = self.settings.max_reauth_ms or None
        remaining_ms = None if expires_ms is None else min(max(expires_ms - self.clock.now_ms(), 0), _MAX_LIFETIME_MS)
        return min((limit for limit in (max_ms, remaining_ms) if limit is not None), default=None)
