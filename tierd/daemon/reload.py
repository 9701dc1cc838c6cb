"""Reloads the settings of a running daemon, on SIGHUP and for `tierd config reload`."""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import asdict

from tierd.base.errors import Usage
from tierd.broker.broker import Broker
from tierd.config.load import SettingsError
from tierd.config.model import Settings
from tierd.config.reload import UNCHANGED, Change, changes, taken
from tierd.daemon.parts import tierer_options
from tierd.tiering.link import TierLink
from tierd.web.control import Outcome, Progress, Request

log = logging.getLogger(__name__)

Read = Callable[[], Settings]
"""Loads the settings from the daemon's command line and configuration file. It blocks, and raises SettingsError."""


class Reloading:
    """Event loop thread only."""

    def __init__(self, broker: Broker, link: TierLink | None, read: Read) -> None:
        self._broker = broker
        self._link = link
        self._read = read
        self._lock = asyncio.Lock()

    async def reload(self) -> tuple[Change, ...]:
        """Apply the live settings and return all differences from the settings that were in effect.

        Raise SettingsError if the new settings are invalid. Nothing is changed in that case.
        """
        async with self._lock:
            current = self._broker.settings
            diff, settings = await asyncio.get_running_loop().run_in_executor(
                None, lambda: _compare(current, self._read())
            )
            if settings != current:
                self._broker.reconfigure(settings)
                if self._link is not None:
                    await self._link.reconfigure(tierer_options(settings))
        for change in diff:
            level, label = (logging.INFO, "changed") if change.live else (logging.WARNING, "needs a restart")
            log.log(level, "%s: %s", label, change)
        return diff

    async def run(self, requested: asyncio.Event) -> None:
        """Reload and log the result each time *requested* is set, until cancelled."""
        while True:
            await requested.wait()
            requested.clear()
            try:
                if not await self.reload():
                    log.info("no settings changed")
            except SettingsError as error:
                log.error("%s: %s", UNCHANGED, error)

    async def verb(self, request: Request, progress: Progress) -> Outcome:
        """Handle `tierd config reload`. The result is [{path, before, after, live}]."""
        try:
            return Outcome([asdict(change) for change in await self.reload()])
        except SettingsError as error:
            raise Usage(f"{UNCHANGED}:\n{error}") from error


def _compare(current: Settings, requested: Settings) -> tuple[tuple[Change, ...], Settings]:
    """Return the differences and the settings to apply. Runs in a thread, because validation accesses the disk."""
    return changes(current, requested), taken(current, requested)
