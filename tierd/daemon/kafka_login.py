"""Keeps the Kafka credentials of a running mirror or watch mode node current. Event loop thread only.

Kafka checks credentials only when a connection opens, so a changed password would otherwise fail much later, at the
restart of a broker. The broker process therefore reads the file of client properties again, and logs in for a test:

    The file     Kafka accepts               Result
    -----------  --------------------------  -------------------------------------------------------------------
    has changed  the new properties          all clients of all processes switch to them
    has changed  only the ones in use        they stay in use; a problem, because the next start would fail
    is invalid   (not asked)                 likewise, also for the files of certificates that it names
    either       nothing, and says so        a problem
    either       (it does not respond)       no change; the fetcher or the cluster poller reports that

The problems have a grace period, so the password can be changed first in Kafka or first in the file.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import NamedTuple

from tierd.base.clock import Clock
from tierd.base.errors import UsageError
from tierd.base.retry import GracePeriod
from tierd.base.text import printable
from tierd.broker.broker import Broker
from tierd.config.model import Settings
from tierd.config.modes import source_of
from tierd.config.serving import Change
from tierd.daemon.startup.settings_check import check_client_properties
from tierd.daemon.tierer.client import TiererClient
from tierd.kafka_client.client_properties import load_source_properties, normalize_properties
from tierd.kafka_client.cluster_connections import LoginProbe
from tierd.kafka_client.source_cluster import AuthenticationFailed, RequestFailed, SourceCluster
from tierd.kafka_client.tls import load_broker_tls
from tierd.status.problems import Problem, ProblemKind

log = logging.getLogger(__name__)

_READ_INTERVAL_S = 5
_PROBE_INTERVAL_MS = 30_000
"""While the file is unchanged and the login works."""

Properties = Mapping[str, str]


class _Login(NamedTuple):
    properties: Properties
    probe: LoginProbe | None
    """None if the connections have neither TLS nor SASL."""


class KafkaLoginMonitor:
    def __init__(
        self, settings: Settings, clock: Clock, properties: Properties, switch: Callable[[Properties], Awaitable[None]]
    ) -> None:
        """The clients have started with *properties*. *switch* passes new ones to all of them."""
        self.problem: Problem | None = None
        self._settings = settings
        self._source = source_of(settings)
        self._clock = clock
        self._switch = switch
        self._in_use = _Login(properties, None)
        self._changed: _Login | None = None
        """What the file had when it last differed from `_in_use`."""
        self._at_last_reload = properties
        self._probed_ms = clock.monotonic_ms()
        self._failing = GracePeriod(clock)
        self._lock = asyncio.Lock()

    @property
    def is_needed(self) -> bool:
        """Whether there are credentials, or a file that could get some."""
        return self._source.client_config is not None or _is_secured(self._in_use.properties)

    async def run(self) -> None:
        """Run until cancelled."""
        async with self._lock:
            with suppress(UsageError):  # a certificate is being replaced; `check` tries again
                await self._prepare_probe()
        while True:
            await asyncio.sleep(_READ_INTERVAL_S)
            await self.check()

    async def check(self) -> None:
        """Apply the table above once, and update `problem`."""
        async with self._lock:
            rejection = file_error = None
            try:
                await self._prepare_probe()
                rejection = await self._try_file()
            except UsageError as error:  # it may be half written
                file_error = error
            is_due = self._clock.monotonic_ms() - self._probed_ms >= _PROBE_INTERVAL_MS
            if not (is_due or rejection or file_error or self._failing.is_started):
                return
            self._probed_ms = self._clock.monotonic_ms()
            failure = await _attempt(self._in_use)
            if isinstance(failure, AuthenticationFailed):
                self._set_failure(f"new connections fail: {rejection or failure}; {file_error or self._advise()}")
            elif file_error is not None:
                self._set_failure(f"{file_error}; tierd keeps the earlier credentials, but a restart would fail")
            elif failure is None:
                self._set_failure(None if rejection is None else self._describe_rejection(rejection))

    async def reload(self) -> Change | None:
        """Read the file at once, and return the change since the last call, even if `check` has applied it already.

        Raises UsageError if the file is invalid, or if it has changed and Kafka does not accept it. The login in use is
        tested as well, because a certificate can expire or be replaced without a change of the properties.
        """
        async with self._lock:
            if (rejection := await self._try_file()) is not None:
                raise UsageError(self._describe_rejection(rejection))
            await self._prepare_probe()
            if isinstance(failure := await _attempt(self._in_use), AuthenticationFailed):
                raise UsageError(f"new connections fail: {failure}; {self._advise()}")
            if self._at_last_reload == self._in_use.properties:
                return None
            self._at_last_reload = self._in_use.properties
        return Change(f"{self._settings.mode}.client.config", "earlier properties", "current properties", live=True)

    async def _prepare_probe(self) -> None:
        if self._in_use.probe is None and _is_secured(self._in_use.properties):
            self._in_use = await asyncio.to_thread(_create_login, self._in_use.properties)

    async def _try_file(self) -> RequestFailed | None:
        """Switch to the file's properties if they have changed and work. Return why they do not. Raises UsageError."""
        changed = self._changed = await asyncio.to_thread(self._read_if_changed)
        if changed is None:
            return None
        if (rejection := await _attempt(changed)) is not None:
            return rejection
        await self._switch(changed.properties)
        self._in_use = changed
        self._set_failure(None)
        log.info("switched to the changed Kafka client properties")
        return None

    def _read_if_changed(self) -> _Login | None:
        """Blocks. Raises UsageError. A file that is gone is not read, nor a pipe, which the startup has emptied."""
        file = self._source.client_config
        is_readable = file is None or os.path.isfile(file)  # unlike Path.is_file, it never raises
        properties = load_source_properties(self._source) if is_readable else self._in_use.properties
        if properties == self._in_use.properties:
            if (tls := load_broker_tls(normalize_properties(properties))) is not None:
                tls.check_files()
            return None
        if self._changed is not None and properties == self._changed.properties:
            return self._changed
        check_client_properties(self._settings, properties)
        return _create_login(properties)

    def _set_failure(self, detail: str | None) -> None:
        self._failing.update(holds=detail is not None)
        if detail is not None and self._failing.is_over:
            self.problem = Problem(ProblemKind.LOGIN, printable(detail, 2000), path="Kafka login")
        else:
            self.problem = None

    def _describe_rejection(self, rejection: RequestFailed) -> str:
        return (
            f"cannot connect with the changed client properties: {rejection}; tierd keeps the earlier ones until the "
            f"new ones work, but a restart would use the new ones; {self._advise()}"
        )

    def _advise(self) -> str:
        file = self._source.client_config
        is_overridden = any(name.startswith(("sasl.", "ssl.")) for name in self._source.client.values)
        if file is None or is_overridden:
            return f"check the credentials in Kafka and in [{self._settings.mode}.client], whose changes need a restart"
        return f"check the credentials in Kafka and in {file}"


def create_login_monitor(broker: Broker, tierer: TiererClient, source: SourceCluster | None) -> KafkaLoginMonitor:
    """Create the monitor of the Kafka login, which passes changed client properties on.

    *source* is the client of a mirror's fetcher.
    """

    async def switch(properties: Properties) -> None:
        if source is not None:
            source.change_properties(properties)
        await tierer.reconfigure(tierer.options.with_client_properties(properties))

    return KafkaLoginMonitor(broker.settings, broker.partitions.clock, tierer.options.client_properties, switch)


def _is_secured(properties: Properties) -> bool:
    return properties.get("security.protocol", "PLAINTEXT").upper() != "PLAINTEXT"


def _create_login(properties: Properties) -> _Login:
    return _Login(properties, LoginProbe(properties))


async def _attempt(login: _Login) -> RequestFailed | None:
    return None if login.probe is None else await login.probe.attempt()
