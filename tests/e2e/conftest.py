"""A proxy to the S3 server that a test can disconnect."""

from collections.abc import Iterator

import pytest

from kit.fault_injection.tcp_proxy import TcpProxy, tcp_proxy_to
from kit.servers.seaweedfs import SeaweedServer


@pytest.fixture
def s3_link(weed_server: SeaweedServer) -> Iterator[TcpProxy]:
    with tcp_proxy_to(weed_server.endpoint) as proxy:
        yield proxy
