"""One run of the daemon: from settings to a clean stop. Signals only set events; every task has this one owner."""

import asyncio
import logging
import os
import signal
from collections.abc import Sequence
from pathlib import Path

from tierd.base import descriptors
from tierd.base.errors import TierdError
from tierd.base.exits import Exit
from tierd.broker.broker import Broker
from tierd.config.explain import adopted
from tierd.config.model import OWN, Settings
from tierd.daemon.directories import with_adopted_node_id
from tierd.daemon.monitor import Monitor
from tierd.daemon.parts import Opened, assemble, assemble_archive
from tierd.daemon.reload import Read, Reloading
from tierd.daemon.remote_binding import record_remote
from tierd.daemon.standstill import Standstill
from tierd.daemon.starting import Starting
from tierd.daemon.verbs import Verbs
from tierd.remote.view import ClaimState
from tierd.storage import ballast
from tierd.storage.progress import OpeningStopped
from tierd.tiering.link import TierLink
from tierd.web.control import ControlServer
from tierd.web.health import HttpServer
from tierd.web.notify import Notifier

log = logging.getLogger(__name__)

_STATUS_S = 5.0
_STDERR = 2


def run(
    settings: Settings, read: Read, *, take_over: bool = False, recover: bool = False, lost: Sequence[Path] = ()
) -> int:
    """Serve until SIGTERM or SIGINT; a second one ends without waiting for clients. Gives the exit code.

    *read* gives the settings as they are later on: SIGHUP has them read again.
    *take_over*: from whoever has claimed the bucket. *recover*: nothing is here, all comes from the bucket.
    *lost*: data directories that are gone for good (absolute paths).

    Raises StartRefused, and whatever ended a task that must not end: the service manager starts tierd again.
    """
    descriptors.raise_limit()
    settings = with_adopted_node_id(settings)
    return asyncio.run(_Run(settings, lambda: with_adopted_node_id(read()), take_over, recover, lost).main())


class _Run:
    def __init__(self, settings: Settings, read: Read, take_over: bool, recover: bool, lost: Sequence[Path]) -> None:
        self._settings, self._read = settings, read
        self._take_over, self._recover = take_over, recover
        self._notifier = Notifier()
        self._starting = Starting(self._notifier)
        self._opened = Opened(settings, on_progress=self._starting.told, lost=lost)
        self._stop = asyncio.Event()
        self._quick = asyncio.Event()
        self._reread = asyncio.Event()
        self._terminal = os.isatty(_STDERR)
        self._ballast: asyncio.Future[None] | None = None
        self._claim_recorded = False

    async def main(self) -> int:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._signalled)
        loop.add_signal_handler(signal.SIGHUP, self._hung_up)
        clean = False
        try:
            await self._open()
            clean = True
            await self._serve()
        except OpeningStopped as stopped:
            log.info("%s", stopped)
        finally:
            await loop.run_in_executor(None, lambda: self._opened.close(clean=clean))
            self._notifier.close()
        return Exit.DONE

    async def _open(self) -> None:
        """Raises OpeningStopped when a signal came before all logs were open."""
        opening = asyncio.get_running_loop().run_in_executor(None, self._opened.open)
        try:
            await self._starting.follow(opening)
        finally:
            await opening

    def _signalled(self) -> None:
        self._starting.stop()
        (self._quick if self._stop.is_set() else self._stop).set()

    def _hung_up(self) -> None:
        """Somebody asks for the settings to be read again; or the terminal that it was started in is closed."""
        if self._terminal and not os.isatty(_STDERR):
            self._signalled()
        else:
            self._reread.set()

    async def _serve(self) -> None:
        broker: Broker
        link: TierLink | None
        if self._settings.mode != OWN:
            broker, link = await assemble_archive(self._opened)
        else:
            broker, link = await self._assembled()
        told = None if self._settings.mode != OWN else adopted(self._settings)
        if told is not None and any(topic.row.adopted for topic in broker.partitions.topics()):
            log.info("%s", told)
        monitor = Monitor(broker, link)
        reloading = Reloading(broker, link, self._read)
        verbs = Verbs(broker, link, self._settings.state_dir).handlers()
        control = ControlServer(self._settings.control_socket, {**verbs, "reload": reloading.verb})
        http = self._http(monitor)
        standstill = Standstill(self._opened.clock)
        standstill.start()
        try:
            address = await broker.start()
            await control.start()
            if http is not None:
                host, port = await http.start()
                log.info("health and metrics", extra={"listening": f"{host}:{port}"})
            named = broker.listeners.advertised("")
            log.info("ready", extra={"listening": f"{address[0]}:{address[1]}", "advertised": f"{named[0]}:{named[1]}"})
            print(f"tierd ready on {address[0]}:{address[1]}", flush=True)
            self._notifier.ready(monitor.summary())
            await self._until_stopped(broker, monitor, reloading)
        finally:
            await self._end(broker, link, control, http)
            standstill.stop()

    async def _assembled(self) -> tuple[Broker, TierLink | None]:
        """The look at a large bucket takes its time, and so do many partitions that begin behind what it has."""
        starting = self._starting
        assembling = asyncio.ensure_future(
            assemble(self._opened, take_over=self._take_over, recover=self._recover, going_on=starting.goes_on_with)
        )
        try:
            await starting.follow(assembling)
        finally:
            done = await assembling
        return done

    def _http(self, monitor: Monitor) -> HttpServer | None:
        address = self._settings.http.address
        if address is None:
            return None
        return HttpServer(
            address.host, address.port, health=monitor.health, samples=monitor.samples, refresh=monitor.refresh
        )

    async def _until_stopped(self, broker: Broker, monitor: Monitor, reloading: Reloading) -> None:
        """Return on a signal; raise what ended housekeeping. systemd hears of us from the loop that does the work."""
        assert broker.housekeeping_task is not None
        interval_s = min(_STATUS_S, self._notifier.watchdog_interval_s or _STATUS_S)
        stopped = asyncio.ensure_future(self._stop.wait())
        rereading = asyncio.ensure_future(reloading.run(self._reread))
        try:
            while not stopped.done():
                done, _ = await asyncio.wait(
                    {stopped, rereading, broker.housekeeping_task},
                    timeout=interval_s,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for task in done:
                    task.result()
                self._keep_ballast()
                await self._record_late_claim(broker)
                self._notifier.watchdog()
                self._notifier.status(monitor.summary())
        finally:
            stopped.cancel()
            rereading.cancel()

    async def _record_late_claim(self, broker: Broker) -> None:
        """Bind the state directory to the bucket once a claim that was pending at startup is held."""
        if self._claim_recorded or broker.tier is None or broker.tier.claim.state is not ClaimState.HELD:
            return
        try:
            await asyncio.to_thread(record_remote, self._opened.registry, self._settings.remote, claimed=True)
        except (TierdError, OSError) as error:
            log.warning("cannot record the bucket's connection settings yet: %s", error)
        else:
            self._claim_recorded = True

    def _keep_ballast(self) -> None:
        """In a thread: this loop waits for no disk."""
        if self._ballast is None or self._ballast.done():
            loop, state_dir = asyncio.get_running_loop(), self._settings.state_dir
            self._ballast = loop.run_in_executor(None, ballast.keep, state_dir)

    async def _end(
        self, broker: Broker, link: TierLink | None, control: ControlServer, http: HttpServer | None
    ) -> None:
        """Clients first, then the bucket's side, then what others look at. Never waits for the bucket."""
        self._notifier.stopping("stopping")
        log.info("stopping")
        await self._stop_broker(broker)
        if link is not None:
            await link.close()
        await control.stop()
        if http is not None:
            await http.stop()

    async def _stop_broker(self, broker: Broker) -> None:
        stopping = asyncio.ensure_future(broker.stop(quick=self._quick.is_set()))
        hurried = asyncio.ensure_future(self._quick.wait())
        await asyncio.wait({stopping, hurried}, return_when=asyncio.FIRST_COMPLETED)
        hurried.cancel()
        if not stopping.done():
            await broker.stop(quick=True)
        await stopping
