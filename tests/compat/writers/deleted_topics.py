"""Writes the fixture `deleted-topics`."""

from compat.installation import read_released_segments
from compat.writers.configuration import WATCH, install
from compat.writers.workload import Workload, wait_for
from kit.harnesses.daemon_ops import until
from kit.servers import kafka

_SETTINGS = 'watch.deleted.topics.retention = true\nlog.retention.check.interval.ms = "100ms"\n'


def write_deleted_topics(name, checkout):
    """Kafka has deleted two topics. Retention has released two of the three segments of each, and deleted none."""
    installation = install(name, checkout, WATCH + _SETTINGS)
    topics = ("due", "waiting")
    with kafka.running(installation.root / "kafka") as broker:
        workload = Workload(broker.address)
        for topic in topics:
            workload.create(topic, {"file.delete.delay.ms": "0"})
        with installation.watch():
            for _ in range(3):
                for topic in topics:
                    workload.write(topic, 10)
                installation.json("copy", "--wait", "--roll")
            wait_for(workload.admin.delete_topics(list(topics)))
            until("Kafka has deleted them", lambda: not any((broker.data / f"{t}-0").exists() for t in topics))
        limits = {}
        for topic in topics:
            last_segment = max(installation.root.glob(f"bucket/{topic}-*/0/*.log"))
            limits[topic] = last_segment.stat().st_size
            installation.configure_topic(topic, {"retention.bytes": limits[topic], "tierd.delete.delay.ms": "36500d"})
        with installation.watch():
            until("four segments are released", lambda: len(read_released_segments(installation)) == 4)
    return {"written": workload.records, "retention_bytes": limits, "log_start": 20}
