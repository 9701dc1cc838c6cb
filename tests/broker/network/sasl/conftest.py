"""A SASL broker per test module, and an unauthenticated client."""

from collections.abc import Iterator

import pytest

from broker.client import Client
from broker.network.sasl.harness import Pair, sasl_broker


@pytest.fixture(scope="module")
def sasl_setup(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    with sasl_broker(tmp_path_factory.mktemp("sasl")) as pair:
        yield pair


@pytest.fixture
def client(sasl_setup: Pair) -> Iterator[Client]:
    with Client(sasl_setup[0].address) as connected:
        yield connected
