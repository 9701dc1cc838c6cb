"""Settings of the Kafka listeners: addresses, TLS, SASL, connection limits and authorization."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from pydantic import SecretStr

from tierd.base.session import Principal
from tierd.config.location_types import Address, FilePath, HostPort, Secret
from tierd.config.problems import Section, Setting
from tierd.config.topic_settings import GIB, KIB, MIB
from tierd.config.units import parse_list
from tierd.config.value_types import BYTES, INT_MAX, MILLIS, SECONDS, Boolean, Choice, ChoiceSet, Number, Text, TextList

# --- Settings of the Kafka listeners: addresses, TLS, SASL and connection limits.
_LISTEN = HostPort("127.0.0.1", 9092)
PROTOCOLS = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")
MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER")


class Tls(Section):
    """The TLS settings of an SSL or SASL_SSL listener."""

    certificate: Annotated[
        Path | None,
        Setting(
            "listener.ssl.certificate.location",
            FilePath(),
            "PEM file with the server's certificate chain. Required for SSL and SASL_SSL. The certificate, key and "
            "CA files are reloaded when they change.",
        ),
    ] = None
    key: Annotated[
        Path | None,
        Setting(
            "listener.ssl.key.location", FilePath(), "PEM file with the private key. Not set: the certificate file."
        ),
    ] = None
    key_password: Annotated[
        SecretStr | None, Setting("listener.ssl.key.password", Secret(), "Password of the private key.")
    ] = None
    ca: Annotated[
        Path | None,
        Setting("listener.ssl.ca.location", FilePath(), "PEM file with the CAs that sign client certificates."),
    ] = None
    client_auth: Annotated[
        str,
        Setting(
            "listener.ssl.client.auth",
            Choice(("none", "requested", "required")),
            "Whether clients must present a certificate. A client without one is User:ANONYMOUS.",
        ),
    ] = "none"
    mapping_rules: Annotated[
        str,
        Setting(
            "listener.ssl.principal.mapping.rules",
            Text(),
            "Comma-separated rules that map a certificate's subject to a user name, as in Kafka: "
            "RULE:pattern/replacement/[L|U] or DEFAULT. The first match applies.",
        ),
    ] = "DEFAULT"


class OAuth(Section):
    """Settings of the OAUTHBEARER mechanism, whose tokens are JWTs signed with RS256, ES256 or similar."""

    jwks: Annotated[
        Path | None,
        Setting(
            "listener.sasl.oauthbearer.jwks.location",
            FilePath(),
            "JWKS file with the keys that verify tokens. Reloaded when it changes.",
        ),
    ] = None
    issuer: Annotated[
        str | None, Setting("listener.sasl.oauthbearer.expected.issuer", Text(), "Required `iss` claim of a token.")
    ] = None
    audience: Annotated[
        str | None,
        Setting(
            "listener.sasl.oauthbearer.expected.audience",
            TextList(),
            "Accepted audiences. A token's `aud` must contain one.",
        ),
    ] = None
    clock_skew_s: Annotated[
        int,
        Setting(
            "listener.sasl.oauthbearer.clock.skew.seconds",
            Number(0, 3600, SECONDS),
            "Allowed clock difference to the token issuer.",
        ),
    ] = 30
    sub_claim: Annotated[
        str, Setting("listener.sasl.oauthbearer.sub.claim.name", Text(), "Claim that holds the user name.")
    ] = "sub"


class Sasl(Section):
    """The authentication settings of a SASL listener."""

    mechanisms: Annotated[
        frozenset[str],
        Setting("listener.sasl.enabled.mechanisms", ChoiceSet(MECHANISMS), "SASL mechanisms offered to clients."),
    ] = frozenset({"SCRAM-SHA-256", "SCRAM-SHA-512"})
    max_receive_bytes: Annotated[
        int,
        Setting(
            "listener.sasl.server.max.receive.size",
            Number(4 * KIB, 16 * MIB, BYTES),
            "Maximum request size before authentication.",
        ),
    ] = 512 * KIB
    max_reauth_ms: Annotated[
        int,
        Setting(
            "listener.connections.max.reauth.ms",
            Number(0, unit=MILLIS),
            "Interval at which clients must reauthenticate. 0: only when a token expires.",
        ),
    ] = 0
    failure_delay_ms: Annotated[
        int,
        Setting(
            "listener.connection.failed.authentication.delay.ms",
            Number(0, 60_000, MILLIS),
            "Delay before a failed authentication is answered and its connection closed.",
        ),
    ] = 100
    oauth: OAuth = OAuth()


class Endpoint(Section):
    """The settings of one listener, such as its address and security protocol, without the shared limits."""

    address: Annotated[
        HostPort,
        Setting(
            "listener.address",
            Address(),
            "Address for Kafka clients (--listen). Port 0 picks a free port. The default applies only in own and "
            "archive mode, and only if there is no `[listeners.NAME]`.",
        ),
    ] = _LISTEN
    advertised: Annotated[
        HostPort | None,
        Setting(
            "listener.advertised",
            Address(),
            "Address advertised to clients (--advertise). Not set: listener.address. Port 0: the bound port.",
        ),
    ] = None
    security_protocol: Annotated[
        str, Setting("listener.security.protocol", Choice(PROTOCOLS), "Whether the listener uses TLS and SASL.")
    ] = "PLAINTEXT"
    allow_anonymous: Annotated[
        bool,
        Setting(
            "listener.allow.anonymous",
            Boolean(),
            "Allow clients without authentication on a non-loopback address, or for records from a source that needs a "
            "login or has ACLs.",
        ),
    ] = False
    tls: Tls = Tls()
    sasl: Sasl = Sasl()

    @property
    def host(self) -> str:
        return self.address.host

    @property
    def port(self) -> int:
        return self.address.port

    @property
    def speaks_tls(self) -> bool:
        """Whether the security protocol is SSL or SASL_SSL."""
        return self.security_protocol.endswith("SSL")

    @property
    def asks_sasl(self) -> bool:
        """Whether clients must authenticate with SASL."""
        return self.security_protocol.startswith("SASL_")

    @property
    def authenticates(self) -> bool:
        """Whether every client must authenticate."""
        return self.asks_sasl or (self.speaks_tls and self.tls.client_auth == "required")

    def advertise(self, bound_port: int) -> HostPort:
        """Return the address to advertise to clients, given the port that was bound."""
        address = self.advertised or HostPort(self.host, bound_port)
        return address if address.port else HostPort(address.host, bound_port)


class Listener(Endpoint):
    """The default listener, and the limits shared by all listeners. Additional ones are in `[listeners.NAME]`."""

    name: Annotated[
        str | None, Setting("listener.name", Text(), "Name of the listener. Not set: its security protocol.")
    ] = None
    max_connections: Annotated[
        int, Setting("listener.max.connections", Number(1, 1_000_000), "Maximum connections across all listeners.")
    ] = 10_000
    max_connections_per_ip: Annotated[
        int,
        Setting(
            "listener.max.connections.per.ip",
            Number(1, INT_MAX),
            "Maximum connections per client address, across all listeners.",
        ),
    ] = INT_MAX
    max_frame_bytes: Annotated[
        int,
        Setting(
            "listener.max.frame.bytes",
            Number(16 * KIB, GIB, BYTES),
            "Maximum request size. A larger request closes the connection.",
        ),
    ] = 100 * MIB
    max_in_flight_bytes: Annotated[
        int,
        Setting(
            "listener.max.in.flight.bytes",
            Number(MIB, unit=BYTES),
            "Memory for incoming requests across all connections, in addition to 4 KiB per connection (22 KiB with "
            "TLS). A quarter of it, and one request of the maximum size, can always proceed. Other requests wait, "
            "smallest first, while clients that send below 16 KiB/s are disconnected. Unread responses have a "
            "separate limit of this size; beyond it, the client with the most is disconnected.",
        ),
    ] = 256 * MIB
    idle_ms: Annotated[
        int, Setting("listener.idle.ms", Number(1_000, unit=MILLIS), "Idle time after which a connection is closed.")
    ] = 600_000

    @property
    def is_customized(self) -> bool:
        """Whether a setting was given that concerns only this listener, apart from its address."""
        return not self.model_fields_set.isdisjoint({"advertised", "security_protocol", "name"})

    @property
    def named(self) -> str:
        """The listener's effective name in upper case. It defaults to the security protocol."""
        return (self.name or self.security_protocol).upper()


# --- Kafka's `ssl.principal.mapping.rules`, which map a client certificate's subject to a user name.
_RULE = re.compile(
    r"\s*(?:(?P<default>DEFAULT)|RULE:(?P<pattern>(?:\\.|[^\\/])*)/(?P<into>(?:\\.|[^\\/])*)/(?P<case>[LU]?))\s*(?:,|$)"
)
_GROUP_REFERENCE = re.compile(r"\\(.)|\$\{(\w+)\}|\$(\d+)")


@dataclass(frozen=True, slots=True)
class MappingRule:
    """One principal mapping rule.

    It replaces a name that fully matches *pattern* with *into*. Without a pattern (DEFAULT), the name is kept.
    """

    pattern: re.Pattern[str] | None = None
    into: str = ""
    case: str = ""
    """L or U converts the result to lowercase or uppercase."""

    def apply(self, name: str) -> str | None:
        """Return the user name for the certificate subject *name*, or None if the rule does not match it."""
        if self.pattern is None:
            return name
        if self.pattern.fullmatch(name) is None:
            return None
        result = self.pattern.sub(lambda match: _expand_replacement(self.into, match), name)
        return {"L": str.lower, "U": str.upper}.get(self.case, str)(result)


def parse_rules(text: str) -> tuple[MappingRule, ...]:
    """Parse `ssl.principal.mapping.rules`. Raise ValueError for an invalid rule or regular expression."""
    rules = []
    position = 0
    while position < len(text):
        match = _RULE.match(text, position)
        if match is None:
            raise ValueError(f"invalid rule: {text[position:].strip()}")
        position = match.end()
        if match["default"]:
            rules.append(MappingRule())
            continue
        try:
            pattern = re.compile(
                match["pattern"].replace("(?<", "(?P<").replace("(?P<=", "(?<=").replace("(?P<!", "(?<!")
            )
        except re.error as error:
            raise ValueError(f"{match['pattern']} is not a regular expression: {error}") from error
        rules.append(MappingRule(pattern, match["into"], match["case"]))
    return tuple(rules)


def map_principal(rules: Sequence[MappingRule], name: str) -> str | None:
    """Apply the first rule that matches *name*. Return None if none does."""
    return next((result for rule in rules if (result := rule.apply(name)) is not None), None)


def _expand_replacement(into: str, match: re.Match[str]) -> str:
    r"""Expand `$1`, `${name}` and `\\x` as Java does. A reference to a nonexistent group is left unchanged."""

    def expand(reference: re.Match[str]) -> str:
        literal, name, digits = reference.groups()
        if literal is not None:
            return str(literal)
        if name is not None:
            return match[name] or "" if name in match.re.groupindex else str(reference[0])
        count = next((n for n in range(len(digits), 0, -1) if int(digits[:n]) <= match.re.groups), 0)
        return (match[int(digits[:count])] or "") + digits[count:] if count else str(reference[0])

    return _GROUP_REFERENCE.sub(expand, into)


# --- Settings for authorization (ACLs), client quotas and the audit log.
@dataclass(frozen=True, slots=True)
class Principals:
    """The type of a list of principals, written as `User:alice;User:bob` or as a TOML list."""

    allowed = "list of TYPE:NAME, separated by semicolons"

    def read(self, raw: object) -> tuple[Principal, ...]:
        return tuple(map(Principal.parse, parse_list(raw, separator=";")))

    def show(self, value: object) -> str:
        return ";".join(map(str, value)) if isinstance(value, tuple) else str(value)


class AccessSettings(Section):
    authorizer: Annotated[
        bool | None,
        Setting(
            "authorizer.enable",
            Boolean(),
            "Enforce ACLs (see kafka-acls). If false, every client may perform every operation. Not set: like false, "
            "but the listeners stay closed if there are ACLs or super.users.",
        ),
    ] = None
    super_users: Annotated[
        tuple[Principal, ...],
        Setting("super.users", Principals(), "Principals that bypass all ACLs, such as User:admin."),
    ] = ()
    allow_without_acl: Annotated[
        bool,
        Setting(
            "allow.everyone.if.no.acl.found", Boolean(), "Allow all clients to access a resource that has no ACLs."
        ),
    ] = False
    quota_windows: Annotated[
        int, Setting("quota.window.num", Number(1, 1000), "Number of windows over which client quotas are measured.")
    ] = 11
    quota_window_s: Annotated[
        int, Setting("quota.window.size.seconds", Number(1, 3600, SECONDS), "Length of each quota window.")
    ] = 1
    audit_file: Annotated[
        Path | None,
        Setting(
            "tierd.audit.file",
            FilePath(),
            "File for the JSON audit log of administrative operations and denied requests. Reopened after log "
            "rotation.",
        ),
    ] = None
    audit_log: Annotated[
        bool, Setting("tierd.audit.log", Boolean(), "Write audit events to the daemon's log on stderr.")
    ] = False
