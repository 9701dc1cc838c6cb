"""Tests whether a new connection with some client properties works. Open connections outlive a changed password."""

from collections.abc import Mapping

from tierd.kafka_client.connection_settings import UnsupportedProperty
from tierd.kafka_client.source_cluster import AuthenticationFailed, LoginUnavailable, RequestFailed

_TIMEOUT_S = 10.0


class LoginProbe:
    """A test of whether a new connection with some client properties works.

    It keeps its OAuth token and the brokers' addresses between attempts.
    """

    def __init__(self, properties: Mapping[str, str]) -> None:
        """Blocks, but does not connect. Raises UsageError."""
        from tierd.kafka_client.kio_client import KioClient  # loads kio, which watch mode otherwise does without

        self._client: KioClient | None
        try:
            self._client = KioClient(properties, _TIMEOUT_S)
        except UnsupportedProperty:
            self._client = None

    async def attempt(self) -> RequestFailed | None:
        """Return why no broker accepts a new connection. A login that only librdkafka supports always passes."""
        if self._client is None:
            return None
        try:
            await self._client.connect()
        except LoginUnavailable as failure:  # open connections also outlive a revoked client secret
            return AuthenticationFailed(str(failure))
        except RequestFailed as failure:
            return failure
        finally:
            self._client.disconnect()
        return None
