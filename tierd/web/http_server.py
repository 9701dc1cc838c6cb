"""HTTP server for /health and /metrics. It runs in the broker process, so it works while the tierer is down."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from aiohttp import web

from tierd.web.metrics import Sample, render


class HealthState(StrEnum):
    OK = "ok"
    DEGRADED = "degraded"
    """Clients are served, but something needs attention, such as an unreachable bucket or a restarting tierer."""
    FAILING = "failing"
    """Produce is rejected (fenced, disk full) or tierd is shutting down. The HTTP status is 503."""


@dataclass(frozen=True, slots=True)
class Health:
    state: HealthState
    reasons: tuple[str, ...] = ()
    """Why the state is not ok, one sentence per cause."""
    details: Mapping[str, object] = field(default_factory=dict)
    """Further fields of the JSON response: version, epoch and claim."""


HealthSource = Callable[[], Health]
SampleSource = Callable[[], Awaitable[Iterable[Sample]]]


class HttpServer:
    """The HTTP server for /health and /metrics. Event loop thread only.

    *health* and *samples* are called for each request and must be fast.
    """

    def __init__(
        self,
        host: str,
        port: int,
        *,
        health: HealthSource,
        samples: SampleSource,
        refresh: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """*refresh* is awaited before each call of *health*."""
        self._refresh = refresh
        self._health = health
        self._samples = samples
        self._host = host
        self._port = port
        self._runner: web.AppRunner | None = None

    async def start(self) -> tuple[str, int]:
        """Start listening and return the bound address. Raise OSError if it is in use."""
        app = web.Application(client_max_size=1024)
        app.router.add_get("/health", self._get_health)
        app.router.add_get("/metrics", self._get_metrics)
        self._runner = web.AppRunner(app, access_log=None, handle_signals=False, shutdown_timeout=1)
        await self._runner.setup()
        try:
            await web.TCPSite(self._runner, self._host, self._port).start()
        except OSError:
            await self.stop()
            raise
        host, port, *_ = self._runner.addresses[0]
        return host, port

    async def stop(self) -> None:
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None

    async def _get_health(self, _request: web.Request) -> web.Response:
        if self._refresh is not None:
            await self._refresh()
        health = self._health()
        body = {"status": health.state.value, "reasons": list(health.reasons), **health.details}
        return web.json_response(body, status=503 if health.state is HealthState.FAILING else 200)

    async def _get_metrics(self, _request: web.Request) -> web.Response:
        body = render(await self._samples())
        return web.Response(body=body, headers={"Content-Type": "text/plain; version=0.0.4; charset=utf-8"})
