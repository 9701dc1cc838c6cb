"""botocore connection classes that let the watchdog abort stalled requests, and that reject truncated headers."""

import threading
from contextlib import suppress
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from botocore.awsrequest import AWSHTTPConnection, AWSHTTPConnectionPool, AWSHTTPSConnection, AWSHTTPSConnectionPool

from tierd.remote.http.connections import WatchdogMixin

_LOADED_BUNDLES: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
"""The CA bundle that has been loaded into each TLS context."""
_LOADING = threading.Lock()


class _HttpConnection(WatchdogMixin, AWSHTTPConnection):  # type: ignore[misc]
    """A watched HTTP connection."""


class _HttpsConnection(WatchdogMixin, AWSHTTPSConnection):  # type: ignore[misc]
    """A watched HTTPS connection. It loads the CA bundle into the pool's shared TLS context only once."""

    def connect(self) -> None:
        has_tls_proxy = self.proxy is not None and self.proxy.scheme == "https"  # it has a context per connection
        if self.ssl_context is not None and self.ca_certs and not has_tls_proxy:
            with _LOADING, suppress(OSError):  # urllib3 tries again and reports the error
                if _LOADED_BUNDLES.get(self.ssl_context) != self.ca_certs:
                    self.ssl_context.load_verify_locations(self.ca_certs)
                    _LOADED_BUNDLES[self.ssl_context] = self.ca_certs
                self.ca_certs = None
        super().connect()


class _HttpPool(AWSHTTPConnectionPool):
    ConnectionCls = _HttpConnection


class _HttpsPool(AWSHTTPSConnectionPool):
    ConnectionCls = _HttpsConnection


def install_connection_classes(client: Any, extra_ca_bundle: Path | None = None) -> None:
    """Make *client* use these classes, also through a proxy. Call this before its first request.

    The client then trusts *extra_ca_bundle* in addition to its own CAs.
    """

    def create_https_pool(*args: Any, **kwargs: Any) -> _HttpsPool:
        if extra_ca_bundle is not None:
            with suppress(OSError):  # the certificate check reports it if these CAs are needed
                kwargs["ssl_context"].load_verify_locations(extra_ca_bundle)
        return _HttpsPool(*args, **kwargs)

    client._endpoint.http_session._pool_classes_by_scheme.update(http=_HttpPool, https=create_https_pool)
