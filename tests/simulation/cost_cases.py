"""Steady traffic with default intervals: uploads follow the archive age, and `tierd plan` predicts the requests."""

from collections import Counter
from contextlib import suppress
from functools import partial

from simulation import kafka_client, kafka_hosts
from simulation.bucket import Bucket
from simulation.kafka.cluster import Cluster
from simulation.kafka.formats import Batch, Record
from simulation.kafka.groups import GroupCoordinator
from simulation.kernel import Violation, kernel
from simulation.programs import Node
from simulation.source_client import Network, connect_source
from simulation.watch_scenario import Watcher
from tierd.config.model import RemoteSettings
from tierd.tiering.costs.forecast import RequestModel

_MONTH_S = 30 * 86_400
_COUNTED_S = 60
_PARTITIONS = 4
_WRITES_PER_AGE = 6.7


class OwnLoad:
    """One topic and one consumer group on a daemon in own mode."""

    plan_options = ()

    def __init__(self, rng, root, bucket, settings, partitions):
        self.nodes = [node := Node("a", root, bucket, settings)]
        node.start()
        assert node.wait_until_ready(), node.daemon.err
        node.command("topics", "create", "t", "--partitions", partitions)

    def write(self, number):
        records = (Record(0, kernel.now_ms, b"k", b"v"),)
        batch = Batch(base=0, stop=1, leader_epoch=0, records=records, max_timestamp_ms=kernel.now_ms)
        offset = kafka_client.produce(self.nodes[0], "t", number, batch)
        if number == 0:
            with suppress(ConnectionError):  # the coordinator is still loading
                kafka_client.commit_offset(self.nodes[0], "g", "t", number, offset)


class KafkaLoad:
    """The same on two Kafka brokers, which a mirror or watch mode archives."""

    def __init__(self, rng, root, bucket, settings, partitions, *, is_mirror):
        self._cluster = cluster = Cluster(rng, lambda: kernel.now_ms, root, brokers=2, delete_delay_ms=60_000)
        self._partitions = cluster.create_topic("t", partitions).partitions
        self._coordinator = GroupCoordinator(cluster)
        kafka_hosts.connect(cluster, lambda: kernel.sleep(0.002), has_inotify=True)
        if is_mirror:
            connect_source(cluster, Network(), rng)
            self.nodes = [Node("m", root, bucket, settings)]
            self.plan_options = (
                "--set=mode=mirror",
                "--set=mirror.bootstrap=127.0.0.1:9092",
                f"--set=remote.url={bucket.url}",
            )
            self.nodes[0].start("--mode", "mirror", "--bootstrap", "127.0.0.1:9092")
        else:
            self.plan_options = "--watch", "--nodes", len(cluster.brokers)
            self.nodes = [Watcher(broker, root, bucket, settings) for broker in cluster.brokers.values()]
            for node in self.nodes:
                node.start()
        for node in self.nodes:
            assert node.wait_until_ready(), node.daemon.err
        kernel.spawn(self._keep_checkpointing)

    def _keep_checkpointing(self):
        while True:
            kernel.sleep(5)
            for broker in self._cluster.brokers.values():
                self._cluster.checkpoint(broker)

    def write(self, number):
        cluster, written = self._cluster, [self._partitions[number]]
        cluster.produce(written[0], [b"k"])
        if number == 0:
            self._coordinator.commit("g", written[0], written[0].leader.high_watermark)
            written += cluster.internal_topics[0].partitions
        for partition in written:
            for follower in [*partition.state.in_sync] * 2:
                cluster.fetch(partition, follower)


_LOADS = {"own": OwnLoad, "mirror": partial(KafkaLoad, is_mirror=True), "watch": partial(KafkaLoad, is_mirror=False)}


def _record_requests(duration_s):
    """Return the operation and the key of each request during the next *duration_s*."""
    start = len(kernel.trace)
    kernel.sleep(duration_s)
    return [text.partition(" ")[::2] for _, _, text, kind in kernel.trace[start:] if kind == "request"]


def _require_close(subject, expected, found):
    kernel.record("", f"{subject}: expected {expected:.1f}, found {found:.1f}")
    if abs(expected - found) > 0.2 * found:
        raise Violation(f"{subject}: expected {expected:.1f} within 20%, but found {found:.1f}")


def _check_plan(load, settings, requests):
    options = (f"--set={name}={value}" for name, value in settings.items())
    _, document = load.nodes[0].command("plan", "--per-day", "1MiB", *load.plan_options, *options)
    daily = Counter((document["rewrites"] or {}).get("requests"))  # no merge is due in the counted minute
    steady = Counter(document["months"][0]["requests"]) - daily
    planned = {name: number * _COUNTED_S / _MONTH_S for name, number in steady.items()}
    counted = Counter(operation for operation, _ in requests)
    _require_close("requests", sum(planned.values()), counted.total())
    _require_close("PUT and LIST", planned["PutObject"] + planned["ListObjectsV2"], counted["put"] + counted["list"])


def _check_daily_listings(bucket, watch_nodes):
    """With one key per response, the requests show how often each object is listed."""
    bucket.page_keys, bucket.latency_s = 1, 0.001
    objects = 3 * len(bucket.keys(".log"))
    assert bucket.drain()
    kernel.skip(86_400)
    prefixes = Counter(key[:2] for operation, key in _record_requests(3) if operation == "list")
    listings = prefixes[""] / len(bucket.keys()) + prefixes["t-"] / objects
    model = RequestModel(
        remote=RemoteSettings(), watch_nodes=watch_nodes, is_mirror=False, retention_check_ms=1, default_age_ms=None
    )
    # Watch mode schedules its full scans by counting scans, so the skipped day has none.
    _require_close("daily listings", model.daily_listings - watch_nodes, listings)


def run_steady_load(mode, rng, root, *, age_s, has_retention):
    settings = {"defaults.segment.index.bytes": 4096, "defaults.tierd.archive.max.age.ms": 1000 * age_s}
    if mode != "watch":
        settings["defaults.local.retention.ms"] = 10_000
    if has_retention:
        settings |= {"topics.t.retention.ms": 15_000, "topics.t.tierd.delete.delay.ms": 0}
    bucket = Bucket(rng, root)
    load = _LOADS[mode](rng, root, bucket, settings, _PARTITIONS)
    is_writing = True

    def keep_writing(number):
        kernel.sleep(rng.random() * age_s)
        while is_writing:
            load.write(number)
            kernel.sleep(age_s / _WRITES_PER_AGE)

    for number in range(_PARTITIONS):
        kernel.spawn(partial(keep_writing, number))
    kernel.sleep(2.5 * age_s)
    requests = _record_requests(_COUNTED_S)
    uploads = sum(operation == "put" and key.endswith(".log") for operation, key in requests)
    _require_close("uploads", _PARTITIONS * _COUNTED_S / age_s, uploads)
    _check_plan(load, settings, requests)
    if not has_retention:
        is_writing = False
        kernel.sleep(45)  # until the last segments are uploaded, evicted and scanned
        _check_daily_listings(bucket, len(load.nodes) if mode == "watch" else 0)


CASES = {
    "own-plan": partial(run_steady_load, "own", age_s=10, has_retention=False),
    "mirror-plan": partial(run_steady_load, "mirror", age_s=10, has_retention=True),
    "watch-plan": partial(run_steady_load, "watch", age_s=10, has_retention=False),
    "watch-plan-with-retention": partial(run_steady_load, "watch", age_s=20, has_retention=True),
}
