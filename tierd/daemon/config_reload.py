"""Reloads the settings of a running daemon, on SIGHUP and for `tierd config reload`."""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import asdict

from tierd.base.errors import UsageError
from tierd.base.exit_codes import Exit
from tierd.broker.broker import Broker
from tierd.config.model import Settings
from tierd.config.reload import UNCHANGED, Change, apply_live_settings, find_changes
from tierd.daemon.kafka_login import KafkaLoginMonitor
from tierd.daemon.startup.assembly import tierer_options
from tierd.tierer.client import TiererClient
from tierd.web.control_socket import Progress, Request, Response

log = logging.getLogger(__name__)

SettingsLoader = Callable[[], Settings]
"""Loads the settings from the daemon's command line and configuration file. It blocks, and raises SettingsError."""


class ConfigReloader:
    """Applies changed settings to the broker and the tierer. Event loop thread only."""

    def __init__(
        self,
        broker: Broker,
        tierer: TiererClient | None,
        load_settings: SettingsLoader,
        login: KafkaLoginMonitor | None,
    ) -> None:
        self._login = login
        self._broker = broker
        self._tierer = tierer
        self._load_settings = load_settings
        self._lock = asyncio.Lock()

    async def reload(self) -> tuple[Change, ...]:
        """Load the settings again, apply those that can change without a restart, and return all differences.

        Raise UsageError if the new settings or Kafka credentials are invalid. Nothing is changed in that case. A
        refused setting is no error: it becomes a problem of the daemon, as it would at startup.
        """
        async with self._lock:
            current = self._broker.settings
            requested = await asyncio.to_thread(self._load_settings)
            diff, settings = await asyncio.to_thread(_compare, current, requested)
            if self._login is not None and (credentials := await self._login.reload()) is not None:
                diff += (credentials,)
            self._broker.reloaded_refusals = requested.refusals
            if settings != current:
                self._broker.reconfigure(settings)
                if self._tierer is not None:
                    await self._tierer.reconfigure(tierer_options(settings, self._tierer.options))
        for change in diff:
            level, label = (logging.INFO, "changed") if change.live else (logging.WARNING, "needs a restart")
            log.log(level, "%s: %s", label, change)
        for refusal in requested.refusals:
            log.error("%s", refusal.problem)
        return diff

    async def run(self, requested: asyncio.Event) -> None:
        """Reload and log the result each time *requested* is set, until cancelled."""
        while True:
            await requested.wait()
            requested.clear()
            try:
                if not await self.reload():
                    log.info("no settings changed")
            except UsageError as error:
                log.error("%s: %s", UNCHANGED, error)

    async def handle_request(self, request: Request, progress: Progress) -> Response:
        """Handle `tierd config reload`. The result is [{path, before, after, live}], after a progress line {refused}
        for each refused setting."""
        try:
            changes = await self.reload()
        except UsageError as error:
            raise UsageError(f"{UNCHANGED}:\n{error}") from error
        refusals = self._broker.reloaded_refusals
        for refusal in refusals:
            progress({"refused": str(refusal.problem)})
        return Response([asdict(change) for change in changes], Exit.USAGE if refusals else Exit.DONE)


def _compare(current: Settings, requested: Settings) -> tuple[tuple[Change, ...], Settings]:
    """Return the differences and the settings to apply. Runs in a thread, because validation accesses the disk."""
    return find_changes(current, requested), apply_live_settings(current, requested)
