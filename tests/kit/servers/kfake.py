"""Runs franz-go's kfake, an independent in-memory Kafka server that starts at once. Mark its tests `programs`."""

import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from kit.clients.programs import program


class Kfake(NamedTuple):
    address: str
    """Of the first broker."""
    cluster_id: str


@contextmanager
def running(brokers: int = 1) -> Iterator[Kfake]:
    cluster_id = uuid.uuid4().hex[:22]
    command = [program("kfake", "./kfake"), f"-brokers={brokers}", f"-cluster-id={cluster_id}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            addresses = process.stdout.readline().strip()
            assert addresses, "kfake has not started"
            yield Kfake(addresses.split(",")[0], cluster_id)
        finally:
            process.kill()
