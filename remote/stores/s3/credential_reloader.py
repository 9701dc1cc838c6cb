"""Reloads S3 credentials and CA certificates when their files change, without interrupting requests.

The parent directories are watched, because a file that is replaced by a rename is a new file. An event only triggers a
check; a change is detected by comparing stat results. This runs in its own threads.
"""

import logging
import os
import threading
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, cast

from tierd.base.clock import Clock, SystemClock
from tierd.base.errors import TierdError

if TYPE_CHECKING:
    from watchdog.events import FileSystemEvent, FileSystemEventHandler
    from watchdog.observers.api import BaseObserver

    from tierd.remote.stores.s3.client import S3Options  # slow to import, and the broker does not need it

log = logging.getLogger(__name__)

DEBOUNCE_S = 0.3
"""The delay after the last event, because a program may write its file in several steps."""

MIN_RELOAD_INTERVAL_MS = 60_000
"""The minimum interval between reloads that are triggered only by refused requests."""

Signature = tuple[tuple[int, int, int] | None, ...]


def find_credential_files(options: S3Options, environment: Mapping[str, str]) -> list[Path]:
    """Return the files that credentials and certificates may be read from, including ones that do not exist yet."""
    files: list[Path] = []
    if options.access_key_id is None and not ("AWS_ACCESS_KEY_ID" in environment and options.profile is None):
        files += [
            _expand_home(environment.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials"),
            _expand_home(environment.get("AWS_CONFIG_FILE") or "~/.aws/config"),
        ]
        files += [Path(environment[name]) for name in _TOKEN_FILES if environment.get(name)]
    if options.ca_bundle is not None:
        files.append(options.ca_bundle)
    else:
        files += [Path(environment[name]) for name in ("AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE") if environment.get(name)]
    return files


def _expand_home(path: str) -> Path:
    """Expand `~` in *path*. Unlike `Path.expanduser`, this does not raise for a user without a home directory."""
    return Path(os.path.expanduser(path))


_TOKEN_FILES = ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")


class CredentialReloader:
    """Watches credential *files*, and calls *renew* once they have changed and their events have stopped.

    Thread-safe.
    """

    def __init__(
        self,
        files: Iterable[Path],
        renew: Callable[[], None],
        *,
        quiet_s: float = DEBOUNCE_S,
        clock: Clock | None = None,
    ) -> None:
        self._clock = clock or SystemClock()
        self._renewed_ms: int | None = None
        self._files = tuple(files)
        self._renew = renew
        self._quiet_s = quiet_s
        self._lock = threading.Lock()
        self._last_signature = self._signature()
        self._timer: threading.Timer | None = None
        self._observer: BaseObserver | None = None

    def start(self) -> None:
        """Watch every parent directory that exists and is readable. Log a warning if inotify is unavailable."""
        parents = [parent for file in self._files for parent in (file.parent, Path(os.path.realpath(file)).parent)]
        folders = {parent for parent in parents if os.path.isdir(parent)}
        folders = {folder for folder in folders if os.access(folder, os.R_OK, effective_ids=True)}  # with capabilities
        if not folders:
            return
        from watchdog.observers import Observer  # slow to import

        try:
            observer = Observer()  # created only when needed, because inotify instances per user are limited
            for folder in sorted(folders):
                observer.schedule(cast("FileSystemEventHandler", self), str(folder))
            observer.start()
            self._observer = observer
        except OSError as error:
            log.warning("cannot watch the credential files, so changes may need a restart: %s", error)

    def dispatch(self, event: FileSystemEvent) -> None:
        """Schedule a check after the debounce delay. watchdog's observer calls it, in its own thread."""
        if event.event_type in ("opened", "closed_no_write"):
            return  # caused by reads, including tierd's own
        with self._lock:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = threading.Timer(self._quiet_s, self.look)
            self._timer.daemon = True
            self._timer.start()

    def look(self) -> bool:
        """Reload if a file has changed, and return whether that succeeded. Invalid files are logged and ignored."""
        with self._lock:
            now = self._signature()
            if now == self._last_signature:
                return False
            self._last_signature = now
            if not self._try_reload():
                return False
            log.info("reloaded credentials or certificates", extra={"files": " ".join(map(str, self._files))})
            return True

    def refused(self) -> bool:
        """Reload the credentials after S3 has refused a request, and return whether that succeeded. If no file has
        changed, reload at most once per MIN_RELOAD_INTERVAL_MS.

        A network provider (instance metadata, token service) may have been unreachable when it was first queried, or
        may have replaced the credentials early.
        """
        if self.look():
            return True
        with self._lock:
            now_ms = self._clock.monotonic_ms()
            if self._renewed_ms is not None and now_ms - self._renewed_ms < MIN_RELOAD_INTERVAL_MS:
                return False
            self._renewed_ms = now_ms
            return self._try_reload()

    def _try_reload(self) -> bool:
        try:
            self._renew()
        except TierdError as error:
            log.error("cannot load the new credentials, keeping the previous ones: %s", error)
            return False
        return True

    def _signature(self) -> Signature:
        return tuple(_file_signature(file) for file in self._files)

    def close(self) -> None:
        with self._lock:
            if self._timer is not None:
                self._timer.cancel()
        if self._observer is not None:
            self._observer.stop()
            self._observer.join()


def _file_signature(file: Path) -> tuple[int, int, int] | None:
    try:
        stat = os.stat(file)
    except OSError:
        return None
    return stat.st_ino, stat.st_mtime_ns, stat.st_size
