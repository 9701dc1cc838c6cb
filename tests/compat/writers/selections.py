"""Writes the fixture `selections`: the progress of exports and replays with --where and --latest-per-key."""

import json

import confluent_kafka

from compat.installation import EXPORT_STATE, EXPORT_WHERE, REPLAY_STATE, REPLAY_WHERE
from compat.writers.configuration import OWN, install
from compat.writers.workload import Workload


def _archive_round(installation, address, number):
    """Archive a JSON value for each of three keys, and one value for which no expression can be evaluated."""
    records = [[key, json.dumps({"round": number, "key": key})] for key in ("a", "b", "c")]
    records.append([f"text-{number}", "not JSON"])
    producer = confluent_kafka.Producer({"bootstrap.servers": address, "enable.idempotence": True})
    for key, value in records:
        producer.produce("keyed", value, key)
    assert producer.flush(60) == 0
    producer.close()
    installation.json("copy", "--wait", "--roll")
    return records


def write_selections(name, checkout):
    """The commands have seen two of three rounds."""
    installation = install(name, checkout, OWN)
    with installation.serve() as daemon:
        Workload(daemon.address).create("keyed", {})
        rounds = [_archive_round(installation, daemon.address, number) for number in range(2)]
        for command in (EXPORT_WHERE, REPLAY_WHERE, REPLAY_STATE, EXPORT_STATE):
            installation.run_checked(command, daemon.address)
        rounds.append(_archive_round(installation, daemon.address, 2))
    return {"rounds": rounds}
