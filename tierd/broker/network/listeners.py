"""The configured listeners: their TLS and SASL setup, and their bound and advertised addresses."""

import logging
from typing import TYPE_CHECKING

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.broker.common.audit_log import Auditor, LogRateLimiter
from tierd.broker.common.counters import Counters
from tierd.broker.network.acceptor import ListenerSecurity
from tierd.broker.network.sasl.authenticator import SaslListenerConfig, load_token_validator
from tierd.broker.network.sasl.scram import CredentialStore
from tierd.broker.network.server import Server
from tierd.broker.network.tls import TlsListenerConfig
from tierd.config.listeners import Endpoint
from tierd.config.location_types import HostPort
from tierd.config.model import Settings
from tierd.config.problems import Refusal
from tierd.config.validation import UNPROTECTED, Protection, find_refused_listeners
from tierd.remote.stores.s3.credential_reloader import CredentialReloader

if TYPE_CHECKING:
    from tierd.broker.network.sasl.oauthbearer import TokenValidator

log = logging.getLogger(__name__)


class Listeners:
    """The broker's configured listeners, with their TLS and SASL setup and their addresses.

    Event loop thread only, except that changed certificate and key files are reloaded in other threads.
    """

    def __init__(
        self, settings: Settings, users: CredentialStore, clock: Clock, counters: Counters, audit: Auditor | None
    ) -> None:
        """Raise StartRefused if a certificate or the token verification keys are invalid."""
        self._settings = settings
        self._endpoints = settings.endpoints
        self.refused: dict[str, Refusal] = find_refused_listeners(settings, UNPROTECTED)
        """The listeners that stay closed until the next start, by name."""
        log_budget = LogRateLimiter(clock)

        def sasl(endpoint: Endpoint) -> SaslListenerConfig:
            return SaslListenerConfig(
                endpoint.sasl, users, load_token_validator(endpoint.sasl), clock, counters, log_budget, audit
            )

        self._listeners = [
            ListenerSecurity(
                name,
                TlsListenerConfig(endpoint.tls, names=not endpoint.asks_sasl) if endpoint.speaks_tls else None,
                sasl(endpoint) if endpoint.asks_sasl else None,
            )
            for name, endpoint in self._endpoints.items()
        ]
        self._reloader = CredentialReloader(
            [file for source in self._reloadable for file in source.files], self._reload
        )
        self.addresses: dict[str, tuple[str, int]] = {}
        """The bound address of each open listener. `listener.address` comes first."""

    def protect(self, server: Server, protection: Protection) -> list[Refusal]:
        """Close the listeners that would bypass *protection*, or keep them from opening. Return the new refusals."""
        found = find_refused_listeners(self._settings, protection)
        added = {name: refusal for name, refusal in found.items() if name not in self.refused}
        self.refused |= added
        for name in added:
            if self.addresses.pop(name, None) is not None:
                server.close_listener(name)
        return list(dict.fromkeys(added.values()))

    def open(self, server: Server) -> tuple[str, int] | None:
        """Start listening and return the address of the first listener, if there is one. Raise TierdError."""
        for listener in self._listeners:
            if listener.name in self.refused:
                continue
            endpoint = self._endpoints[listener.name]
            self.addresses[listener.name] = server.listen(endpoint.host, endpoint.port, listener)
            address = str(HostPort(*self.addresses[listener.name]))
            fields = {"listener": listener.name, "listening": address, "protocol": endpoint.security_protocol}
            log.info("listening", extra=fields)
            if listener.sasl is not None and listener.sasl.requires_password and listener.sasl.users.is_empty():
                log.warning("no user can log in yet; run `tierd users add NAME`", extra={"listener": listener.name})
        self._reloader.start()
        self._reloader.look()  # The files may have changed during log recovery, which can take minutes.
        return next(iter(self.addresses.values()), None)

    def close(self) -> None:
        """Stop watching the certificate and key files. The server closes the sockets."""
        self._reloader.close()

    @property
    def _reloadable(self) -> list[TlsListenerConfig | TokenValidator]:
        certificates = [listener.tls for listener in self._listeners if listener.tls is not None]
        sasl_configs = [listener.sasl for listener in self._listeners if listener.sasl is not None]
        return [*certificates, *(sasl.tokens for sasl in sasl_configs if sasl.tokens)]

    def _reload(self) -> None:
        """Reload all certificates and keys, then raise TierdError for those that failed. Any thread."""
        errors: dict[str, None] = {}
        for source in self._reloadable:
            try:
                source.renew()
            except TierdError as error:
                errors[str(error)] = None
        if errors:
            raise TierdError("; ".join(errors))

    @property
    def expiries_ms(self) -> dict[str, int]:
        """The wall-clock expiry time of each TLS listener's certificate."""
        return {security.name: security.tls.expires_ms for security in self._listeners if security.tls is not None}

    def advertised(self, name: str) -> tuple[str, int]:
        """Return the advertised address of a listener, or of the first open one if *name* is unknown."""
        known = name if name in self._endpoints else next(iter(self.addresses))
        endpoint = self._endpoints[known]
        address = endpoint.advertise(self.addresses[known][1] if known in self.addresses else endpoint.port)
        return address.host, address.port
