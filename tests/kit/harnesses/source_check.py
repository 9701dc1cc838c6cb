"""Writes to a source cluster, and runs `tierd verify --source` against it."""

import json
from dataclasses import dataclass

from confluent_kafka import Producer, TopicPartition

from kit.harnesses.cli import tierd

WAIT_S = 120


def produce(address, topic, count, *, partition=0, label="v", keys=None, **fields):
    """Write *count* records with distinct values. With *keys*, that many keys take turns."""
    producer, errors = Producer({"bootstrap.servers": address, "log_level": 0, "enable.idempotence": True}), []
    for number in range(count):
        key, value = b"k%d" % (number % (keys or count)), f"{label}{number}".encode()
        producer.produce(topic, value, key, partition, lambda error, _: errors.append(error), **fields)
    assert producer.flush(WAIT_S) == 0
    assert not any(errors), errors


def delete_records(cluster, topic, stop):
    for response in cluster.admin.delete_records([TopicPartition(topic, 0, stop)]).values():
        response.result(WAIT_S)


@dataclass
class Compared:
    code: int
    document: dict

    def topic(self, name):
        return next(row for row in self.document["topics"] if row["topic"] == name)

    def partition(self, name, number=0):
        return self.topic(name)["partitions"][number]

    def ranges(self, name, number=0):
        """Return the state and the offsets of each finding of a partition."""
        return [(item["state"], item["start"], item["stop"]) for item in self.partition(name, number)["findings"]]

    @property
    def topics(self):
        """The state of each topic that is not internal."""
        return {row["topic"]: row["state"] for row in self.document["topics"] if not row["topic"].startswith("__")}

    @property
    def groups(self):
        return {row["group"]: row["state"] for row in self.document["groups"]}


def compare(capsys, remote, source, *words):
    done = tierd(capsys, "verify", "--remote", remote, "--source", source, "--json", *words)
    assert done.out, done.err
    document = json.loads(done.out)
    assert "topics" in document, document
    assert done.code == (1 if document["verdict"] == "FAILURE" else 0 if document["complete"] else 3)
    return Compared(done.code, document)
