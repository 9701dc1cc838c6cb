"""The value types of settings for network addresses, paths, the bucket URL and secrets."""

import ipaddress
import os
import re
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from pydantic import SecretStr

from tierd.config.units import normalize, parse_list, trim
from tierd.config.urls import (
    absolute,
    absolute_bucket,
    normalize_bucket_url,
    parse_endpoint_url,
    parse_path,
    split_paths,
)
from tierd.config.value_types import OFF_WORDS

LOOPBACK = "127.0.0.1"
_ADDRESS = re.compile(r"(?:(?P<scheme>[\w.+-]+)://)?(?P<host>\[[^\[\]/]*\]|[^\[\]:/]*)(?::(?P<port>[0-9]+))?/?")
_WEB_SCHEMES = ("HTTP", "HTTPS", "S3", "FILE")


@dataclass(frozen=True, slots=True)
class HostPort:
    """A network address. For a listener, port 0 means any free port."""

    host: str
    port: int
    scheme: str = field(default="", compare=False, repr=False)
    """The upper-case name before `://`, if one was given: a Kafka security protocol or listener name, or HTTP."""

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @classmethod
    def parse(cls, text: str, default_port: int | None = None) -> Self:
        """Parse `host:port`, `[ipv6]:port`, or `:port` or `port` (loopback), after an optional `NAME://`.

        Raise ValueError.
        """
        text = normalize(text)
        match = _ADDRESS.fullmatch(f":{text}" if text.isdigit() else text)
        if match is None or re.search(r"[\s,;@?#=]", match["host"]):
            raise ValueError(_explain_invalid_address(text))
        host, port = match["host"].strip("[]"), default_port if match["port"] is None else int(match["port"])
        if port is None or port > 65535 or not (host or match["port"]):
            raise ValueError("expected HOST:PORT with a port from 0 to 65535")
        try:
            if ":" in host:
                ipaddress.IPv6Address(host)
            host.encode("idna")  # as getaddrinfo does
        except ValueError:
            raise ValueError("not a valid host name or IP address") from None
        return cls(host or LOOPBACK, port, scheme=(match["scheme"] or "").upper())

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach the address. Any host name other than localhost counts as reachable."""
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return self.host.lower() == "localhost"

    @property
    def is_wildcard(self) -> bool:
        try:
            return ipaddress.ip_address(self.host).is_unspecified
        except ValueError:
            return False


def _explain_invalid_address(text: str) -> str:
    address = text.rpartition("://")[2]
    if "@" in text:
        return "an address must not contain credentials"
    if "," in text:
        return "expected one HOST:PORT, not a list; each further listener needs a [listeners.NAME] table"
    if re.search(r"[; ]", text):
        return "expected one HOST:PORT without spaces; where a list is allowed, separate its items with commas"
    if "/" in address:
        return "expected HOST:PORT without a path"
    if address.count(":") > 1:
        return "write an IPv6 address in brackets: [::1]:9092"
    return "expected HOST:PORT with a port from 0 to 65535"


@dataclass(frozen=True, slots=True)
class Address:
    """A Kafka address, which may start with a protocol or listener name. `warnings.py` checks that name."""

    http: bool = False
    """Whether it is an HTTP address instead, which may start with `http://`."""
    default_port: int | None = None

    allowed = "HOST:PORT"

    def read(self, raw: object) -> HostPort:
        if isinstance(raw, HostPort):
            return raw
        if isinstance(raw, bool) or not isinstance(raw, str | int):
            raise ValueError("expected HOST:PORT")
        address = HostPort.parse(str(raw), self.default_port)
        if self.http and address.scheme not in ("", "HTTP"):
            raise ValueError(f"this address serves only plain HTTP: leave out {address.scheme.lower()}://")
        if not self.http and address.scheme in _WEB_SCHEMES:
            raise ValueError(f"this address is for the Kafka protocol: leave out {address.scheme.lower()}://")
        return address

    def show(self, value: object) -> str:
        return str(value)


@dataclass(frozen=True, slots=True)
class Addresses:
    """A list of Kafka addresses."""

    default_port: int | None = None

    allowed = "list of HOST:PORT"

    def read(self, raw: object) -> tuple[HostPort, ...]:
        items = raw if isinstance(raw, list | tuple) else parse_list(raw, patterns=True)  # `[::1]` is not an array
        return tuple(map(Address(default_port=self.default_port).read, items))

    def show(self, value: object) -> str:
        return ",".join(map(str, value)) if isinstance(value, tuple) else str(value)


@dataclass(frozen=True, slots=True)
class FilePath:
    """The path of a file or directory. `load` makes it absolute with `resolve`."""

    allowed = "path"

    def resolve(self, raw: object, base: Path) -> object:
        """Make a path absolute. An invalid value is returned unchanged, for `read` to reject."""
        with suppress(ValueError):
            if isinstance(raw, str):
                return absolute(parse_path(raw, base), base)
        return raw

    def read(self, raw: object) -> Path:
        if isinstance(raw, Path):
            return raw
        if not isinstance(raw, str):
            raise ValueError("not a path")
        return parse_path(raw, Path(os.devnull))  # `resolve` has accepted an unusual name that exists

    def show(self, value: object) -> str:
        return str(value)


@dataclass(frozen=True, slots=True)
class FilePaths:
    """A list of paths. The items of an array are never split at commas."""

    none: bool = False
    """Whether the list may be empty."""

    @property
    def allowed(self) -> str:
        return "path or list of paths" + ("; may be empty" if self.none else "")

    def resolve(self, raw: object, base: Path) -> object:
        """Split a list, and make its paths absolute. Invalid values are returned unchanged, for `read` to reject."""
        try:
            return [FilePath().resolve(item, base) for item in self._split(raw, base)]
        except ValueError:
            return raw

    def read(self, raw: object) -> tuple[Path, ...]:
        return tuple(map(FilePath().read, self._split(raw, Path())))

    def show(self, value: object) -> str:
        return ", ".join(map(str, value)) if isinstance(value, tuple) else str(value)

    def _split(self, raw: object, base: Path) -> list[object]:
        items = split_paths(raw, base) if isinstance(raw, str) else raw if isinstance(raw, list | tuple) else [raw]
        return [item for item in items if item != "" or not self.none]


@dataclass(frozen=True, slots=True)
class BucketUrl:
    """The type of a setting that names a bucket: `s3://bucket/prefix`, `az://container/prefix` or `file:DIR`."""

    allowed = "s3://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:DIR"

    def resolve(self, raw: object, base: Path) -> object:
        return absolute_bucket(raw, base) if isinstance(raw, str) else raw

    def read(self, raw: object) -> str:
        if not isinstance(raw, str):
            raise ValueError("not a URL")
        return normalize_bucket_url(raw)

    def show(self, value: object) -> str:
        return str(value)


@dataclass(frozen=True, slots=True)
class EndpointUrl:
    """The URL of an S3 server. An invalid one is kept for `check_endpoint`, because only an S3 bucket needs it."""

    allowed = "http or https URL"

    def read(self, raw: object) -> str:
        with suppress(ValueError):
            return parse_endpoint_url(str(raw))
        return str(raw)

    def show(self, value: object) -> str:
        return str(value)


@dataclass(frozen=True, slots=True)
class ProxyUrl:
    """The URL of a proxy, or `none`. `find_s3_conflicts` validates it, so that a password in it is never shown."""

    allowed = "http or https URL, or none"

    def read(self, raw: object) -> str:
        text = trim(str(raw))
        return "none" if text.lower() in OFF_WORDS else text

    def show(self, value: object) -> str:
        return str(value)


@dataclass(frozen=True, slots=True)
class Secret:
    """A string that is never displayed, and that cannot be given with --set."""

    allowed = "secret; not with --set"

    def read(self, raw: object) -> SecretStr:
        if isinstance(raw, SecretStr):
            return raw
        if not isinstance(raw, str):
            raise ValueError("expected a string: put the value in quotes")
        return SecretStr(raw)

    def show(self, value: object) -> str:
        return "(secret)"
