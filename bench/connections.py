"""Benchmarks of small requests on many connections: latency, and the server's CPU time per request."""

import json
import statistics
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from bench import connections_load, servers
from bench.connections_load import LoadResult
from bench.measure import cpu_seconds
from bench.produce_fetch import RunOptions, batch_of
from bench.servers import Server
from kit.builders.certificates import CertificateAuthority, IssuedCertificate

CONNECTIONS: Final = (1, 256, 4_096)
SECONDS: Final = 1.5
WARM_SECONDS: Final = 10.0
"""Duration of Kafka's requests before the measurement, which lets the JVM compile its hot paths."""
_TOPIC: Final = "crowd"
_ATTEMPTS: Final = 100


@dataclass(frozen=True, slots=True)
class ConnectionsResult:
    """The results for one request type and connection count: each server's runs, with CPU microseconds per request."""

    name: str
    connections: int
    taken: Mapping[str, Sequence[tuple[LoadResult, float]]]


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The CA certificate, the server's certificate and key, and a PEM file that combines the latter two."""

    ca: str
    server_cert: IssuedCertificate
    joined: str

    @property
    def tierd_settings(self) -> list[str]:
        files = {"certificate": self.server_cert.certificate, "key": self.server_cert.key}
        return ["listener.security.protocol=SSL", *(f"listener.ssl.{k}.location={v}" for k, v in files.items())]

    @property
    def kafka_overrides(self) -> dict[str, str]:
        stores = {"keystore": self.joined, "truststore": self.ca}
        pem = {f"ssl.{store}.type": "PEM" for store in stores}
        places = {f"ssl.{store}.location": place for store, place in stores.items()}
        return {"listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:SSL", **pem, **places}


def measure_connections(run: RunOptions, kind: str, *, tls: bool = False) -> list[ConnectionsResult]:
    """Measure tierd and, if available, Kafka in turn, at every connection count."""
    directory = run.directory / f"crowd-{kind}{'-tls' * tls}"
    directory.mkdir()
    secure = _certificates(directory) if tls else None
    with ExitStack() as stack:
        targets = [stack.enter_context(servers.tierd(directory / "tierd", *(secure.tierd_settings if secure else ())))]
        kafka_settings = secure.kafka_overrides if secure else {}
        kafka = stack.enter_context(servers.kafka(directory / "kafka", kafka_settings)) if run.with_kafka else None
        targets += [kafka] if kafka is not None else []
        work = _Workload(kind, batch_of(connections_load.RECORD_BYTES), secure)
        for server in targets:
            work.prepare(server)
        return [_measure(run, targets, work, count) for count in CONNECTIONS]


def _certificates(place: Path) -> TlsFiles:
    authority = CertificateAuthority(place / "tls")
    server_cert = authority.sign("bench")
    joined = place / "tls" / "joined.pem"
    joined.write_bytes(server_cert.key.read_bytes() + server_cert.certificate.read_bytes())
    return TlsFiles(str(authority.file), server_cert, str(joined))


@dataclass(frozen=True, slots=True)
class _Workload:
    """The request that is sent repeatedly."""

    kind: str
    batch: bytes
    secure: TlsFiles | None

    def prepare(self, server: Server) -> None:
        """Create and fill the topic, then warm up. A new topic may briefly return NOT_LEADER_OR_FOLLOWER."""
        tls_settings = {} if self.secure is None else {"security.protocol": "SSL", "ssl.ca.location": self.secure.ca}
        admin = AdminClient({"bootstrap.servers": server.address, "log_level": 4, **tls_settings})
        admin.create_topics([NewTopic(_TOPIC, 1, 1)])[_TOPIC].result(60)
        pause = threading.Event()
        for _ in range(_ATTEMPTS):
            try:
                self.send_requests(server, 1, kind="produce", seconds=0.2)
            except subprocess.CalledProcessError:
                pause.wait(0.1)
            else:
                self.send_requests(server, 16, seconds=WARM_SECONDS if server.name == servers.KAFKA else SECONDS)
                return
        raise RuntimeError(f"{server.name} does not accept records")

    def send_requests(self, server: Server, count: int, *, seconds: float, kind: str | None = None) -> LoadResult:
        words = [server.address, kind or self.kind, _TOPIC, str(count), str(seconds)]
        command = [sys.executable, "-m", "bench.connections_load", *words, *([self.secure.ca] if self.secure else ())]
        done = subprocess.run(command, input=self.batch, stdout=subprocess.PIPE, timeout=120, check=True)
        return LoadResult(**json.loads(done.stdout))


def _measure(run: RunOptions, targets: Sequence[Server], work: _Workload, count: int) -> ConnectionsResult:
    name = f"{work.kind} of 1 KiB{', TLS' if work.secure else ''}"
    taken: dict[str, list[tuple[LoadResult, float]]] = {server.name: [] for server in targets}
    for number in range(1, run.rounds + 1):
        for server in targets:
            before = sum(map(cpu_seconds, server.pids.values()))
            result = work.send_requests(server, count, seconds=SECONDS)
            spent_us = 1e6 * (sum(map(cpu_seconds, server.pids.values())) - before) / result.answers
            summary = f"{result.per_s:.0f}/s, p99 {result.ms['99']:.1f} ms"
            run.report(f"{name}, {count} connections, round {number} of {run.rounds}: {server.name} {summary}")
            taken[server.name].append((result, spent_us))
    return ConnectionsResult(name, count, taken)


def summarize(row: ConnectionsResult) -> list[dict[str, Any]]:
    """Return one dict per server, with the medians of its runs."""
    out: list[dict[str, Any]] = []
    for name, runs in row.taken.items():
        latencies = {
            f"p{p:g}_ms": statistics.median(result.ms[f"{p:g}"] for result, _ in runs)
            for p in connections_load.PERCENTILES
        }
        speed = statistics.median(result.per_s for result, _ in runs)
        spent = statistics.median(us for _, us in runs)
        out.append(
            {
                "row": row.name,
                "connections": row.connections,
                "server": name,
                "per_s": speed,
                **latencies,
                "cpu_us": spent,
            }
        )
    return out
