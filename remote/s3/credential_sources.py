"""botocore's credential chain, with tierd's timeout, proxy and CA bundle.

Instance metadata and the container endpoint are local to the host. They keep botocore's own short timeouts, and do not
use the configured proxy.
"""

import subprocess
from functools import partial
from pathlib import Path
from typing import Any

import botocore.session
from botocore.config import Config
from botocore.credentials import ProcessProvider, create_credential_resolver
from botocore.parsers import ResponseParserError

from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.remote.errors import RequestTimedOut
from tierd.remote.http.watchdog import Watchdog
from tierd.remote.s3.connections import install_connection_classes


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
