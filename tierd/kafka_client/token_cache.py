"""Keeps an OAUTHBEARER token valid, so that a login never waits for the service that issues it."""

import logging
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from typing import NamedTuple

from tierd.base.errors import TierdError

log = logging.getLogger(__name__)

_MIN_DELAY_S = 0.5
_MAX_RETRY_DELAY_S = 10.0
_MAX_DELAY_S = 3600.0


class TokenUnavailable(TierdError):
    """There is no valid token for a login. Further attempts to obtain one follow."""


class Token(NamedTuple):
    value: str
    expires_at_s: float

    def __repr__(self) -> str:
        return "Token(secret)"


class TokenCache:
    """From its first use until it is collected, renews the token in a thread when half of its lifetime has passed.

    After a failure, the old token is used until it expires. Thread-safe.
    """

    def __init__(self, fetch: Callable[[], Token], extensions: Mapping[str, str] | None = None) -> None:
        """*fetch* blocks, and raises TokenUnavailable."""
        self._fetch = fetch
        self.extensions = dict(extensions or {})
        """The SASL extensions that accompany each token."""
        self._token: Token | None = None
        self.failure = ""
        """Why the last attempt has failed, if it has."""
        self._retry_delay_s = _MIN_DELAY_S
        self._started = threading.Lock()
        self._attempted = threading.Event()

    def get(self, timeout_s: float = 0) -> Token:
        """Return a valid token, or raise TokenUnavailable. Only the first attempt to obtain one is waited for."""
        if self._started.acquire(blocking=False):
            self._schedule(0)
        self._attempted.wait(timeout_s)
        if (token := self._token) is None or token.expires_at_s <= time.time():
            raise TokenUnavailable(self.failure or "cannot log in: the token service has not responded yet")
        return token

    def _schedule(self, delay_s: float) -> None:
        renew = weakref.WeakMethod(self._renew)
        timer = threading.Timer(delay_s, lambda: (method := renew()) and method())
        timer.daemon = True
        timer.start()

    def _renew(self) -> None:
        delay_s = self._retry_delay_s
        try:
            if (token := self._fetch()).expires_at_s <= time.time():
                raise TokenUnavailable("cannot log in: the new token has expired already; check this host's clock")
            self._token, self.failure, self._retry_delay_s = token, "", _MIN_DELAY_S
            delay_s = min(max((token.expires_at_s - time.time()) / 2, _MIN_DELAY_S), _MAX_DELAY_S)
        except TokenUnavailable as error:
            if self._token is not None and not self.failure:
                log.warning("%s; using the current token until it expires", error)
            self.failure, self._retry_delay_s = str(error), min(2 * delay_s, _MAX_RETRY_DELAY_S)
        finally:
            self._attempted.set()
            self._schedule(delay_s)
