"""The credentials that sign S3 requests. A failure of their source is an outage, and never a response of the bucket."""

import logging
import threading
from dataclasses import dataclass, field
from typing import Any

import botocore.exceptions as boto
from botocore.credentials import Credentials, RefreshableCredentials

from tierd.base.clock import Clock
from tierd.base.text import printable
from tierd.remote.http.retry import CredentialsUnavailable
from tierd.remote.s3.credential_sources import CredentialChain

log = logging.getLogger(__name__)

RETRY_INTERVAL_MS = 30_000
"""How long a source is left alone after a failure, while the previous credentials are valid."""

_SETTINGS_ERRORS = (
    boto.ConfigParseError,
    boto.InvalidConfigError,
    boto.PartialCredentialsError,
    boto.ProfileNotFound,
    boto.UnknownCredentialError,
)


@dataclass(slots=True)
class _Source:
    chain: CredentialChain
    credentials: Any = None
    """botocore's credentials, which refresh themselves. None if the chain has to be loaded again."""
    is_empty: bool = False
    """Whether the chain has no credentials. That is checked only once, because it takes seconds outside AWS."""
    is_tried: bool = False
    error: Exception | None = None
    """The most recent failure."""
    retry_ms: int = 0
    lock: threading.Lock = field(default_factory=threading.Lock)


class CredentialCache(Credentials):
    """Keeps the last credentials until they expire or new ones have been obtained. Thread-safe.

    One thread at a time queries the source. Threads that wait for it share its failure.
    """

    _source: _Source

    def __init__(self, clock: Clock) -> None:
        super().__init__("", "", method="none")
        self._clock = clock
        self._last: tuple[Any, Any] | None = None
        """botocore's credentials, and the keys that they last returned."""

    def set_source(self, chain: CredentialChain) -> None:
        """Obtain credentials from *chain* from now on. Raise BotoCoreError if its settings are invalid."""
        source = _Source(chain)
        try:
            self._load(source, may_run_process=False)
        except _SETTINGS_ERRORS:
            raise
        except Exception as error:  # noqa: BLE001 - the first request tries again
            log.debug("the credentials are not loaded yet: %s", error)
        self._source = source

    def get_frozen_credentials(self) -> Any:
        """Return the keys for one request. Raise CredentialsUnavailable, or NoCredentialsError if there are none."""
        source = self._source
        known_error, credentials = source.error, source.credentials
        if credentials is not None and not _needs_refresh(credentials):
            return self._obtain(source)
        previous = self._valid_keys()
        if previous is not None and self._clock.monotonic_ms() < source.retry_ms:
            return previous
        # Wait for the first result of a new source, because the bucket may have refused the previous keys.
        if not source.lock.acquire(blocking=previous is None or not source.is_tried):
            return previous
        try:
            return self._obtain(source) if source.error is known_error else self._fall_back(source)
        finally:
            source.lock.release()

    def _load(self, source: _Source, *, may_run_process: bool = True) -> Any:
        credentials = source.credentials
        if credentials is None and not source.is_empty:
            credentials = source.credentials = source.chain.load(may_run_process=may_run_process)
            source.is_empty = credentials is None
        if credentials is None:
            raise boto.NoCredentialsError
        self.method = credentials.method
        return credentials

    def _obtain(self, source: _Source) -> Any:
        try:
            credentials = self._load(source)
            keys = credentials.get_frozen_credentials()
            if _needs_refresh(credentials, 0):  # botocore may hide a failed refresh, and not try again for minutes
                raise boto.CredentialRetrievalError(provider=self.method, error_msg="they have expired")
        except Exception as error:  # noqa: BLE001 - the sources also raise built-in exceptions
            source.credentials, source.error = None, error
            source.retry_ms = self._clock.monotonic_ms() + RETRY_INTERVAL_MS
            keys = self._fall_back(source)
            log.warning("cannot obtain new credentials, keeping the previous ones: %s", printable(str(error)))
        else:
            self._last = credentials, keys
        finally:
            source.is_tried = True
        return keys

    def _fall_back(self, source: _Source) -> Any:
        """Return the previous keys after a failure of *source*, or raise that failure if they have expired."""
        if (keys := self._valid_keys()) is not None:
            return keys
        if source.is_empty:
            raise boto.NoCredentialsError
        raise CredentialsUnavailable(f"cannot obtain credentials for the bucket: {printable(str(source.error))}")

    def _valid_keys(self) -> Any:
        last = self._last
        return None if last is None or _needs_refresh(last[0], 0) else last[1]


def _needs_refresh(credentials: Any, within_s: int | None = None) -> bool:
    """Return whether *credentials* expire within this time, which defaults to botocore's refresh window."""
    return isinstance(credentials, RefreshableCredentials) and credentials.refresh_needed(within_s)
