"""Writes the fixture `watch`."""

import copy
import shutil

import confluent_kafka

from compat.writers.configuration import TRANSFORMED, WATCH, install
from compat.writers.workload import Workload, accept_gap, wait_for, write_round
from kit.harnesses.daemon_ops import until
from kit.servers import kafka


def write_watch(checkout):
    """Plain, transformed and partial segments, a gap, group offsets, and records that only the pins still hold."""
    installation = install("watch", checkout, WATCH)
    with kafka.running(installation.root / "kafka", {"log.retention.check.interval.ms": "500"}) as broker:
        workload = Workload(broker.address)
        topics = ("plain", "transactions", "gap")
        for topic in topics:  # each batch gets a segment
            workload.create(topic, {"segment.ms": "1", "file.delete.delay.ms": "0"})

        def active_base(topic):
            return max(int(path.stem) for path in (broker.data / f"{topic}-0").glob("*.log"))

        def is_archived():
            rows = installation.json("status")["partitions"]
            return {row["topic"]: row["copied_to"] for row in rows} == {topic: active_base(topic) for topic in topics}

        def write_and_archive():
            write_round(workload, ("plain", "plain", "gap", "gap"))
            workload.write("transactions", 1)  # closes the segment with the last marker
            until("all closed segments are archived", is_archived, timeout_s=300)

        def delete_closed_segments(topic):
            wait_for(workload.admin.delete_records([confluent_kafka.TopicPartition(topic, 0, active_base(topic))]))
            files = broker.data / f"{topic}-0"
            until("Kafka has deleted them", lambda: len(list(files.glob("*.log*"))) == 1, timeout_s=300)

        with installation.watch():
            write_and_archive()
            installation.json("copy", "--wait")
        workload.write("gap", 10)
        delete_closed_segments("gap")
        shutil.rmtree(broker.data.with_name("data.tierd-pins") / "gap")  # the pin of its active segment has the records
        with installation.watch(*TRANSFORMED):
            write_and_archive()
            accept_gap(installation, workload)
            installation.json("copy", "--wait")
            workload.create("deleted", {"max.message.bytes": "2000000", "file.delete.delay.ms": "0"})
            workload.write("deleted", 5)
            workload.commit("plain", 25)
            installation.json("copy", "--wait", "--roll")
            archived = copy.deepcopy(workload.records)
            installation.json("pause", "--why", "keep segments in the pins")
            workload.write("deleted", 5)
            tail = broker.data.with_name("data.tierd-pins") / "deleted"
            until(
                "its tail is confirmed",
                lambda: any(f.read_text().startswith("0 10 ") for f in tail.glob("*/confirmed")),
            )
            wait_for(workload.admin.delete_topics(["deleted"]))
            workload.write("plain", 10)
            workload.write("plain", 10)
            last_closed = f" {active_base('plain')} "
            pins = broker.data.with_name("data.tierd-pins") / "plain"
            until("the pins are stable", lambda: any(last_closed in f.read_text() for f in pins.glob("*/stable")))
            delete_closed_segments("plain")
            pinned_to = active_base("plain")
    return {"records": workload.records, "archived": archived, "pinned_to": pinned_to, "group_offset": 25}
