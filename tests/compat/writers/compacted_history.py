"""Writes the fixture of a compacted topic whose archive has several values of each key."""

from confluent_kafka import Producer

from compat.writers.configuration import OWN, install
from compat.writers.workload import Workload

KEYS = 5


def write_round(installation, address, label):
    """Give each key a new value, and leave it only in the bucket. Return the [offset, value] of the records."""
    producer, delivered = Producer({"bootstrap.servers": address}), []
    for key in range(KEYS):
        producer.produce("state", f"{key} {label}", str(key), on_delivery=lambda _, message: delivered.append(message))
    assert producer.flush(60) == 0
    installation.json("copy", "--wait", "--roll")
    installation.json("evict")
    return [[message.offset(), message.value().decode()] for message in delivered]


def write_compacted_history(name, checkout):
    installation = install(name, checkout, OWN)
    with installation.serve() as daemon:
        Workload(daemon.address).create("state", {"cleanup.policy": "compact"})
        return {"records": [record for label in "abc" for record in write_round(installation, daemon.address, label)]}
