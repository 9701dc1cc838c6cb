"""Tells the user of a command that the endpoint is not responding, long before the retries are used up."""

import logging
import threading
from urllib.parse import urlsplit

log = logging.getLogger(__name__)

_NOTICE_AFTER_S = 3.0


def describe_endpoint(url: str) -> str:
    """Return the scheme, host and port of *url*, without credentials."""
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"


class EndpointNotice:
    """Logs one warning if a store's first request gets no response for a while. Thread-safe."""

    def __init__(self, url: str) -> None:
        message = ("no response from %s yet; still trying", describe_endpoint(url))
        self._timer = threading.Timer(_NOTICE_AFTER_S, log.warning, message)
        self._timer.daemon = True
        self._started = threading.Lock()

    def start(self) -> None:
        if self._started.acquire(blocking=False):
            self._timer.start()

    def cancel(self) -> None:
        if not self._timer.finished.is_set():
            self._timer.cancel()
