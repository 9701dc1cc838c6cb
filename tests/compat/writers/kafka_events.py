"""Writes the fixture `kafka-events`: what watch mode records of a truncation, a purge, a share group and commits."""

import shutil

from compat.writers.configuration import WATCH, install
from compat.writers.workload import Workload, mark_time
from kit.harnesses.daemon_ops import head, until
from kit.servers import kafka
from tierd.base.ids import TopicPartition
from tierd.kafka_client.cluster_requests import ClusterRequests, try_request

_REPARTITION = "app-words-repartition"
_KAFKA = {"log.retention.check.interval.ms": "500", "log.initial.task.delay.ms": "0"}


def _set_share_offset(broker, offset):
    requests, offsets = ClusterRequests({"bootstrap.servers": broker.address}, 30), {TopicPartition("jobs", 0): offset}
    until("the offset is set", lambda: not try_request(lambda: requests.alter_share_offsets("workers", offsets)))


def _purge_unarchived_records(broker, workload):
    """The application consumes and purges offsets 0 to 19, of which the bucket has the first ten."""
    for _ in range(2):
        workload.write(_REPARTITION, 10)
    workload.commit(_REPARTITION, 25, "app")
    workload.delete_records(_REPARTITION, 20)
    files = broker.data / f"{_REPARTITION}-0"
    until("Kafka has deleted them", lambda: len(list(files.glob("*.log*"))) == 1, timeout_s=300)


def _empty_log(broker, topic):
    """Leave the partition as an unclean election of an empty replica does."""
    broker.stop()
    for path in (broker.data / f"{topic}-0").iterdir():
        if path.name != "partition.metadata":
            path.unlink()
    broker.start()


def write_kafka_events(name, checkout):
    """Only the bucket is kept. The group's commit before `until_ms` is in the commit history, and in no snapshot."""
    config = WATCH.replace('remote.groups.interval.ms = "100ms"', 'remote.groups.interval.ms = "1d"')
    installation = install(name, checkout, config)
    bucket = installation.root / "bucket"

    def archive():
        words = "copy", "--wait", "--roll", *installation.config
        until("all is archived", lambda: installation.run(*words).code == 0, timeout_s=300)

    with kafka.running(installation.root / "kafka", _KAFKA) as broker:
        workload = Workload(broker.address)
        for topic in ("jobs", "truncated", _REPARTITION):
            workload.create(topic, {"segment.ms": "1", "file.delete.delay.ms": "0", "retention.ms": "-1"})
            workload.write(topic, 10)
        workload.commit("jobs", 2)
        workload.commit(_REPARTITION, 5, "app")
        _set_share_offset(broker, 4)
        with installation.watch():
            archive()
            workload.commit("jobs", 6)
            until_ms = mark_time()
            workload.commit("jobs", 8)
            mark_time()
            archive()
        _purge_unarchived_records(broker, workload)
        _empty_log(broker, "truncated")
        shutil.rmtree(broker.data.with_name("data.tierd-pins"))
        displaced, workload.records["truncated"] = workload.records["truncated"], []
        workload.write("truncated", 5)
        with installation.watch():
            until("the purge is recorded", lambda: head(bucket, _REPARTITION).get("purged_to") == 20, timeout_s=300)
            until("the notice is written", lambda: any(bucket.glob("tierd/notices/truncated-*/*")), timeout_s=300)
            archive()
    for directory in ("kafka", "state"):
        shutil.rmtree(installation.root / directory)
    return {
        "written": workload.records,
        "displaced": displaced,
        "until_ms": until_ms,
        "exact_offset": 6,
        "share_offset": 4,
    }
