"""Builds and controls the latency proxy in `proxy.go`."""

import hashlib
import json
import os
import shutil
import subprocess
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from kit.builders.certificates import IssuedCertificate

SOURCE = Path(__file__).with_name("proxy.go")


@dataclass(frozen=True, slots=True, kw_only=True)
class Network:
    """The conditions that the proxy simulates. Zero turns a field off."""

    latency_ms: float = 0
    """The delay of each request."""
    mb_per_s: float = 0
    """The rate limit of each connection."""
    stall_every: int = 0
    """Every Nth GET is delayed by *stall_ms* more."""
    stall_ms: float = 1000
    total_download_mb_per_s: float = 0
    """The rate that all downloads share."""


LOOPBACK = Network()
CLOUD = Network(latency_ms=30, mb_per_s=80)


@dataclass(frozen=True, slots=True, kw_only=True)
class Traffic:
    """What passed through the proxy during a measurement."""

    requests: Mapping[str, int] = field(default_factory=dict)
    """By HTTP method, except that listings count as LIST."""
    uploaded_bytes: int = 0
    downloaded_bytes: int = 0
    peak_concurrency: int = 0


class LatencyProxy:
    """A running proxy in front of the server at *upstream* (host:port). It starts without any delay."""

    def __init__(self, upstream: str, tls: IssuedCertificate | None = None) -> None:
        command = [str(build_go_program(SOURCE)), "-upstream", upstream]
        if tls is not None:
            command += ["-certificate", str(tls.certificate), "-key", str(tls.key)]
        # In its own process group, Ctrl-C does not stop it before its clients. It exits when its stdin closes.
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, process_group=0
        )
        self.endpoint = f"{'https' if tls else 'http'}://127.0.0.1:{int(self._read_line())}"

    def reset(self, network: Network) -> Traffic:
        """Apply *network* to later requests, and return the traffic since the previous call."""
        print(json.dumps(asdict(network)), file=self._process.stdin, flush=True)
        return Traffic(**json.loads(self._read_line()))

    def close(self) -> None:
        self._process.communicate()

    def _read_line(self) -> str:
        assert self._process.stdout is not None
        line: str = self._process.stdout.readline()
        if not line:
            raise RuntimeError("the latency proxy exited")
        return line


def build_go_program(source: Path, *more: Path) -> Path:
    """Return the executable of the source files, which is compiled once for each version of them."""
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in (source, *more))).hexdigest()[:12]
    executable = Path.home() / ".cache" / "tierd-tests" / f"bench-{source.stem}-{digest}"
    if not executable.exists():
        if shutil.which("go") is None:
            raise FileNotFoundError(f"go: {source.name} needs Go")
        executable.parent.mkdir(parents=True, exist_ok=True)
        temporary = executable.with_suffix(f".{os.getpid()}")
        environment = {**os.environ, "CGO_ENABLED": "0"}
        subprocess.run(["go", "build", "-o", temporary, source, *more], check=True, env=environment)
        temporary.replace(executable)
    return executable
