"""The credentials that sign S3 requests, and their sources. A failure of a source is an outage."""

import logging
import subprocess
import threading
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import botocore.exceptions as boto
import botocore.session
from botocore.config import Config
from botocore.credentials import Credentials, ProcessProvider, RefreshableCredentials, create_credential_resolver
from botocore.parsers import ResponseParserError

from tierd.base.clock import Clock, SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.base.retry import Backoff
from tierd.base.text import printable
from tierd.remote.errors import RequestTimedOut
from tierd.remote.stores.http.retry import CredentialsUnavailable
from tierd.remote.stores.http.watchdog import Watchdog
from tierd.remote.stores.s3.error_mapping import install_connection_classes

log = logging.getLogger(__name__)


# --- botocore's credential chain, with tierd's timeout, proxy and CA bundle.
# Instance metadata and the container endpoint are local to the host. They keep botocore's own short timeouts, and do
# not use the configured proxy.
class CredentialChain(botocore.session.Session):
    """The botocore session that finds credentials, and creates the clients of token services such as STS and SSO."""

    def __init__(
        self,
        profile: str | None,
        region: str,
        transport: Config,
        ca_bundle: Path | None,
        timeout_ms: int,
        events: Any = None,
    ) -> None:
        """*events* is the event emitter of another session. Sharing it saves registering botocore's handlers again."""
        super().__init__(profile=profile, event_hooks=events, include_builtin_handlers=events is None)
        self.set_default_client_config(transport)
        self._region = region
        self._ca_bundle = ca_bundle
        self._timeout_ms = timeout_ms
        self._watchdog = Watchdog(SystemClock(), timeout_ms)

    def load(self, *, may_run_process: bool = True) -> Any:
        """Return new botocore credentials, or None if no source has any. Raises whatever the source raises."""
        resolver: Any = create_credential_resolver(self, region_name=self._region)  # a role profile loads only once
        popen: Any = partial(_TimedProcess, self._timeout_ms) if may_run_process else _refuse_process
        resolver.get_provider(ProcessProvider.METHOD)._popen = popen
        source_profiles = resolver.get_provider("assume-role")._profile_provider_builder
        source_profiles._create_process_provider = lambda name: ProcessProvider(name, lambda: self.full_config, popen)
        return resolver.load_credentials()

    def create_client(self, *args: Any, **kwargs: Any) -> Any:
        client: Any = super().create_client(*args, **kwargs)
        install_connection_classes(client, self._ca_bundle)  # the bucket may have a private CA, and STS a public one
        client._endpoint.make_request = partial(self._send, client._endpoint.make_request)
        return client

    def _send(self, make_request: Any, *args: Any) -> Any:
        try:
            with self._watchdog.request(0):
                return make_request(*args)
        except RequestTimedOut:
            raise RequestTimedOut("the request to the token service stalled") from None
        except ResponseParserError:  # its message quotes the response, which may contain secrets
            raise RemoteUnavailable("the response of the token service is malformed") from None


class _TimedProcess(subprocess.Popen[bytes]):
    """A `credential_process` that is killed if it does not finish in time."""

    def __init__(self, timeout_ms: int, command: list[str], **pipes: Any) -> None:
        super().__init__(command, **pipes)
        self._timeout_ms = timeout_ms

    def communicate(self, *_: Any, **__: Any) -> tuple[bytes, bytes]:
        with self:
            try:
                return super().communicate(timeout=self._timeout_ms / 1000)
            except subprocess.TimeoutExpired:  # its message quotes the arguments
                self.kill()
                raise RequestTimedOut(
                    f"credential_process did not finish in {self._timeout_ms} ms (remote.request.timeout.ms)"
                ) from None


def _refuse_process(*_: object, **__: object) -> None:
    raise RemoteUnavailable("credential_process has not run yet")


# --- The credentials that sign S3 requests. A failure of their source is an outage, and never a response of the bucket.
# Only the bucket decides whether credentials are valid. While its credential service is down, AWS accepts them past
# their stated expiry, so the expiry only determines when the source is queried.
_BACKOFF = Backoff(1_000, 30_000)
"""How long a source is left alone after it has failed, if there are previous credentials to send."""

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
    """Whether the chain has no credentials. That takes seconds outside AWS, so only a renewal checks it again."""
    is_tried: bool = False
    error: Exception | None = None
    """The most recent failure."""
    failures: int = 0
    """The number of failures since the last success."""
    retry_ms: int = 0
    lock: threading.Lock = field(default_factory=threading.Lock)


class CredentialCache(Credentials):
    """Keeps the last credentials until new ones have been obtained. Thread-safe.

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
        if (last := self._last) is not None and self._clock.monotonic_ms() < source.retry_ms:
            return last[1]
        # Wait for the first result of a new source, or after an expiry, because the bucket may refuse the last keys.
        must_wait = last is None or not source.is_tried or (_is_expired(last[0]) and not source.failures)
        if not source.lock.acquire(blocking=must_wait):
            return self._fall_back(source)
        try:
            return self._obtain(source) if source.error is known_error else self._fall_back(source)
        finally:
            source.lock.release()

    def explain_failed_renewal(self) -> str | None:
        """Return why expired keys are being sent, or None if they are not."""
        if self._last is None or not _is_expired(self._last[0]):
            return None
        return _describe_failure(self._source) if self._source.failures else None

    def _load(self, source: _Source, *, may_run_process: bool = True) -> Any:
        credentials = source.credentials
        is_renewal = self._last is not None and _needs_refresh(self._last[0])
        if credentials is None and (is_renewal or not source.is_empty):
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
            self._last = credentials, keys
            if _is_expired(credentials):  # botocore hides a failed refresh, and would not try again for a minute
                raise boto.CredentialRetrievalError(provider=self.method, error_msg="they have expired")
        except Exception as error:  # noqa: BLE001 - the sources also raise built-in exceptions
            source.credentials, source.error = None, error
            source.failures += 1
            source.retry_ms = self._clock.monotonic_ms() + _BACKOFF.delay_ms(source.failures)
            keys = self._fall_back(source)
            log.warning("cannot obtain new credentials, keeping the previous ones: %s", printable(str(error)))
        else:
            source.failures = 0
        finally:
            source.is_tried = True
        return keys

    def _fall_back(self, source: _Source) -> Any:
        """Return the last keys, or raise the failure of *source* if there are none."""
        if self._last is not None:
            return self._last[1]
        if source.is_empty:
            raise boto.NoCredentialsError
        raise CredentialsUnavailable(_describe_failure(source))


def _describe_failure(source: _Source) -> str:
    return f"cannot obtain credentials for the bucket: {printable(str(source.error))}"


def _is_expired(credentials: Any) -> bool:
    return _needs_refresh(credentials, 0)


def _needs_refresh(credentials: Any, within_s: int | None = None) -> bool:
    """Return whether *credentials* expire within this time, which defaults to botocore's refresh window."""
    return isinstance(credentials, RefreshableCredentials) and credentials.refresh_needed(within_s)
