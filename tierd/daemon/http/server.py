"""HTTP server for /health, /metrics and the status page. It runs in the broker process and never needs the bucket."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from itertools import accumulate
from types import SimpleNamespace

from aiohttp import web
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import generate_latest

from tierd.daemon.http.metrics import METRICS, Distribution, Health, HealthState, MetricType, Sample
from tierd.daemon.http.page import CONTENT_SECURITY_POLICY, Snapshot, View, render_page

_MAX_CACHED_PAGES = 16
_PAGE_HEADERS = {
    "Content-Type": "text/html; charset=utf-8",
    "Content-Security-Policy": CONTENT_SECURITY_POLICY,
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


HealthSource = Callable[[], Health]
SampleSource = Callable[[], Awaitable[Iterable[Sample]]]


class HttpServer:
    """The HTTP server for /health, /metrics and the status page. Event loop thread only.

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
        snapshot: Callable[[], Awaitable[Snapshot]] | None = None,
        is_refused: bool = False,
    ) -> None:
        """*refresh* is awaited before each call of *health*. Without *snapshot*, there is no status page.

        If the address *is_refused*, only the state is served, so that a supervisor's probes do not stop the daemon.
        """
        self._is_refused = is_refused
        self._snapshot = snapshot
        self._rendered: Snapshot | None = None
        self._pages: dict[View, bytes] = {}
        """The pages that were rendered from `_rendered`."""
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
        app.router.add_get("/metrics", _refuse if self._is_refused else self._get_metrics)
        if self._snapshot is not None:
            app.router.add_get("/", _refuse if self._is_refused else self._get_page)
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
        details = {} if self._is_refused else {"reasons": list(health.reasons), **health.details}
        body = {"status": health.state.value, **details}
        return web.json_response(body, status=503 if health.state is HealthState.FAILING else 200)

    async def _get_page(self, request: web.Request) -> web.Response:
        assert self._snapshot is not None
        view, snapshot = View.parse(request.query), await self._snapshot()
        if snapshot is not self._rendered or len(self._pages) > _MAX_CACHED_PAGES:
            self._rendered, self._pages = snapshot, {}
        if view not in self._pages:
            self._pages[view] = render_page(snapshot, view).encode(errors="replace")
        is_found = not view.topic or view.topic in snapshot.summary.topics
        return web.Response(body=self._pages[view], status=200 if is_found else 404, headers=_PAGE_HEADERS)

    async def _get_metrics(self, _request: web.Request) -> web.Response:
        body = render(await self._samples())
        return web.Response(body=body, headers={"Content-Type": "text/plain; version=0.0.4; charset=utf-8"})


async def _refuse(_request: web.Request) -> web.Response:
    return web.Response(status=403, text="other machines can reach http.address: set http.allow.anonymous=true\n")


# --- Renders the samples of one scrape in Prometheus's text format.
_RULES = {rule.name: rule for rule in METRICS}
_Family = CounterMetricFamily | GaugeMetricFamily | HistogramMetricFamily
_FAMILY_TYPES: Mapping[MetricType, type[_Family]] = {
    MetricType.COUNTER: CounterMetricFamily,
    MetricType.GAUGE: GaugeMetricFamily,
    MetricType.HISTOGRAM: HistogramMetricFamily,
}


def render(samples: Iterable[Sample]) -> bytes:
    """Return the Prometheus text. Raise KeyError or ValueError for a sample that does not match METRICS."""
    families: dict[str, _Family] = {}
    for sample in samples:
        rule = _RULES[sample.name]
        if len(sample.labels) != len(rule.labels):
            raise ValueError(f"{sample.name} has the labels {rule.labels}, got {sample.labels}")
        if sample.value is not None:
            if rule.name not in families:
                families[rule.name] = _FAMILY_TYPES[rule.kind](rule.name, rule.doc, labels=rule.labels)
            _add_value(families[rule.name], sample.labels, sample.value)
    return generate_latest(SimpleNamespace(collect=families.values))


def _add_value(family: _Family, labels: Sequence[str], value: float | Distribution) -> None:
    if isinstance(family, HistogramMetricFamily) and isinstance(value, Distribution):
        bounds = [*map(str, value.bounds), "+Inf"]
        family.add_metric(labels, list(zip(bounds, accumulate(value.counts), strict=True)), value.total)
    elif isinstance(family, HistogramMetricFamily) or isinstance(value, Distribution):
        raise ValueError(f"{family.name} is a {family.type}, got {value}")
    else:
        family.add_metric(labels, value)
