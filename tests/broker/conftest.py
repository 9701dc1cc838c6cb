"""An in-process broker and a client connected to it. A test file may override `broker`."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.client import Client
from broker.running import RunningBroker, running


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[RunningBroker]:
    with running(tmp_path) as started:
        yield started


@pytest.fixture
def client(broker: RunningBroker) -> Iterator[Client]:
    with Client(broker.address) as connected:
        yield connected
