"""The value types of settings for network addresses, paths, the bucket URL and secrets."""

import ipaddress
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self
from urllib.parse import unquote, urlsplit

from pydantic import SecretStr

LOOPBACK = "127.0.0.1"


@dataclass(frozen=True, slots=True)
class HostPort:
    """A network address. For a listener, port 0 means any free port."""

    host: str
    port: int
    is_fallback: bool = field(default=False, compare=False, repr=False)
    """Whether tierd chose it because the default address was not available."""

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `host:port`, `[ipv6]:port` or `:port` (loopback). Raise ValueError."""
        if "://" in text and (scheme := text.partition("://")[0]).isidentifier():
            raise ValueError(f"expected an address, not a URL: leave out {scheme}://")
        host, colon, port = text.rpartition(":")
        if not colon or not port.isascii() or not port.isdigit() or int(port) > 65535:
            raise ValueError("expected HOST:PORT with a port from 0 to 65535")
        if host.startswith("[") != host.endswith("]") or (":" in host and not host.startswith("[")):
            raise ValueError("write an IPv6 address in brackets: [::1]:9092")
        return cls(host.strip("[]") or LOOPBACK, int(port))

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach the address. Any host name other than localhost counts as reachable."""
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"

    @property
    def is_wildcard(self) -> bool:
        try:
            return ipaddress.ip_address(self.host).is_unspecified
        except ValueError:
            return False


@dataclass(frozen=True, slots=True)
class Address:
    @property
    def allowed(self) -> str:
        return "HOST:PORT"

    def read(self, raw: object) -> HostPort:
        if isinstance(raw, HostPort):
            return raw
        if not isinstance(raw, str):
            raise ValueError("expected HOST:PORT")
        return HostPort.parse(raw)

    def show(self, value: object) -> str:
        return str(value)


@dataclass(frozen=True, slots=True)
class Addresses:
    """One or more addresses, written with commas or as a TOML list."""

    @property
    def allowed(self) -> str:
        return "list of HOST:PORT"

    def read(self, raw: object) -> tuple[HostPort, ...]:
        items = raw if isinstance(raw, list | tuple) else [item for item in str(raw).split(",") if item.strip()]
        return tuple(Address().read(item.strip() if isinstance(item, str) else item) for item in items)

    def show(self, value: object) -> str:
        return ",".join(map(str, value)) if isinstance(value, tuple) else str(value)


@dataclass(frozen=True, slots=True)
class FilePath:
    """The path of a file or directory. `load` makes it absolute."""

    @property
    def allowed(self) -> str:
        return "path"

    def read(self, raw: object) -> Path:
        if isinstance(raw, Path):
            return raw
        if not isinstance(raw, str) or not raw:
            raise ValueError("not a path")
        return Path(raw)

    def show(self, value: object) -> str:
        return str(value)


@dataclass(frozen=True, slots=True)
class FilePaths:
    none: bool = False
    """Whether the list may be empty."""

    @property
    def allowed(self) -> str:
        return "path or list of paths" + ("; may be empty" if self.none else "")

    def read(self, raw: object) -> tuple[Path, ...]:
        items = raw if isinstance(raw, list | tuple) else [raw]
        return tuple(FilePath().read(item) for item in items if item != "" or not self.none)

    def show(self, value: object) -> str:
        return ", ".join(map(str, value)) if isinstance(value, tuple) else str(value)


@dataclass(frozen=True, slots=True)
class BucketUrl:
    """`s3://bucket/prefix` or `file:DIR`."""

    @property
    def allowed(self) -> str:
        return "s3://BUCKET/PREFIX or file:DIR"

    def read(self, raw: object) -> str:
        if not isinstance(raw, str):
            raise ValueError("not a URL")
        parts = urlsplit(raw)
        if parts.scheme == "s3" and parts.netloc:
            return raw
        if parts.scheme == "file" and parts.netloc in ("", "localhost") and parts.path:
            return raw
        raise ValueError("not a bucket URL")

    def show(self, value: object) -> str:
        return str(value)


def absolute_bucket(url: str, base: Path) -> str:
    """Resolve a relative `file:` URL against *base*. The result is the form in which the URL is stored."""
    parts = urlsplit(url)
    if parts.scheme != "file" or parts.netloc not in ("", "localhost") or not parts.path:
        return url  # not a local directory; `BucketUrl` validates it
    path = unquote(parts.path) if url.startswith("file://") else url.removeprefix("file:")
    return f"file:{absolute(Path(path), base)}"


def absolute(path: Path, base: Path) -> Path:
    """Resolve *path* against *base* and remove `.` and `..`, without following symbolic links."""
    return Path(os.path.normpath(base / path.expanduser()))


@dataclass(frozen=True, slots=True)
class Secret:
    """A string that is never displayed, and that cannot be given with --set."""

    @property
    def allowed(self) -> str:
        return "secret; not with --set"

    def read(self, raw: object) -> SecretStr:
        if isinstance(raw, SecretStr):
            return raw
        if not isinstance(raw, str):
            raise ValueError("expected a string: put the value in quotes")
        return SecretStr(raw)

    def show(self, value: object) -> str:
        return "(secret)"
