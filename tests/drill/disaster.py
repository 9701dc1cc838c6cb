"""Runs the applications on a cluster that a mirror and watch mode archive side by side, and kills all of it."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from random import Random

from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import NewTopic, OffsetSpec

from drill import applications, clusters
from drill.clients import INPUT_PARTITIONS, INPUT_TOPICS, Load, Reader
from drill.clusters import WAIT_S
from kit.harnesses.bucket import in_folder
from kit.servers.daemon import WITHOUT_WAL
from kit.servers.kafka_cluster import Cluster
from kit.servers.mirror_daemon import MirrorDaemon
from kit.servers.watch_daemon import WatchDaemon
from tierd.reader.inventory.recovery_point import include_wal
from tierd.remote.format.group_offsets import read_kafka_group_offsets
from tierd.remote.format.node_reports import read_nodes

_MIN_PAYMENTS = 300
_CUT_MARGIN_MS = 3000
_SETTINGS = (
    "--set=tierd.archive.max.age.ms=10s",
    "--set=remote.groups.interval.ms=15s",  # frequent snapshots would often be exact by chance
    "--set=remote.head.interval.ms=3s",
)
_MIRROR_SETTINGS = (*_SETTINGS, "--set=mirror.refresh.interval.ms=2s", WITHOUT_WAL)
_WAL_MIRROR_SETTINGS = (
    # the defaults, which `MirrorDaemon` shortens
    "--set=mirror.refresh.interval.ms=10s",
    "--set=remote.head.interval.ms=10s",
)
_WAL_LOSS_MS = 20_000
"""The interval, the metadata refresh and five seconds."""
_WATCH_SETTINGS = (*_SETTINGS, "--set=watch.rescan.interval.ms=5s")


@dataclass(frozen=True)
class Scenario:
    seed: int
    """Decides the payments, the moment of the disaster, and the order in which the processes die."""
    brokers: int = 1
    version: str | None = None
    """A release of Kafka before 4.0, or None for the current one."""
    restarts_mirror: bool = False
    """Whether the mirror is down while the applications purge their repartition topics."""
    has_wal: bool = True
    """Whether the mirror has the write-ahead log and default settings, or else a short segment age."""
    payment_interval_s: float = 0.02

    @property
    def commit_interval_ms(self):
        """Three brokers on two cores take longer for a commit than the default interval of 100 ms."""
        return 100 if self.brokers == 1 else 1000

    @property
    def protocols(self):
        return ("classic",) if self.version else ("classic", "streams")


@dataclass(frozen=True)
class Disaster:
    """What is left: both buckets, the mirror's disk, the connectors' files and the ledger."""

    scenario: Scenario
    home: Path
    ledger: dict
    required_payments: int
    """So many had been processed well before the end of both archives. Every recovery must have their state."""
    killed_ms: float
    processed_ms: list
    """See `Load.processed_ms`."""

    @property
    def max_wal_loss_ms(self):
        """The longest recent pause between results stands for the longest open transaction."""
        pauses = pairwise([*self.processed_ms, self.killed_ms])
        return _WAL_LOSS_MS + max(stop - start for start, stop in pauses if stop >= self.killed_ms - _WAL_LOSS_MS)

    def get_remote(self, mode):
        return f"file:{_get_bucket_folder(self.home, mode)}"


@dataclass(frozen=True)
class Site:
    """The cluster with its archiving daemons, the applications and their load."""

    scenario: Scenario
    cluster: Cluster
    endpoint: clusters.Endpoint
    daemons: list
    """The mirror, and then the nodes of watch mode."""
    load: Load
    applications: applications.Applications

    def wait_until_archived(self):
        """Return the number of payments that have been processed so far, once both archives have them."""
        running, load = self.applications, self.load
        required_payments = load.processed
        running.wait_until("later transactions commit", lambda: load.processed >= required_payments + 100)
        _wait_until_archived(running, self.endpoint, self.scenario)
        return required_payments

    def destroy(self, rng, required_payments, other_pids=()):
        """Kill every process under load."""
        running, load = self.applications, self.load
        disaster_s = time.monotonic() + rng.uniform(0, 10)
        running.wait_until("the moment of the disaster", lambda: time.monotonic() >= disaster_s)
        pids = [running.process.pid, *(node.pid for node in self.cluster.nodes.values()), *other_pids]
        pids += [pid for daemon in self.daemons for pid in (daemon.pid, *daemon.tierer_pids())]
        killed_ms = time.time() * 1000
        for pid in rng.sample(pids, len(pids)):
            with suppress(ProcessLookupError):  # a tierer ends with its daemon
                os.kill(pid, signal.SIGKILL)
        return Disaster(self.scenario, running.home, load.ledger, required_payments, killed_ms, load.processed_ms)


def run_disaster(home, class_path, scenario):
    with running_site(home, class_path, scenario, _build_daemons) as site:
        if scenario.restarts_mirror:
            mirror = site.daemons[0]
            assert mirror.stop(timeout_s=WAIT_S) == 0
            _wait_for_purge(site.applications, site.endpoint, scenario.protocols)
            mirror.start(timeout_s=WAIT_S)
        return site.destroy(Random(scenario.seed), site.wait_until_archived())


@contextmanager
def running_site(home, class_path, scenario, build_daemons):
    """Yield the `Site` once its applications and connectors have committed."""
    with ExitStack() as stack:
        cluster, endpoint = stack.enter_context(clusters.formatted(home / "kafka", scenario.brokers, scenario.version))
        cluster.start()
        _create_topics(endpoint, scenario.protocols)
        clusters.create_acls(endpoint)
        clusters.set_passwords(endpoint, clusters.USERS)

        daemons = build_daemons(home, scenario, cluster, endpoint)
        for daemon in daemons:
            stack.callback(daemon.kill)
        with ThreadPoolExecutor(len(daemons)) as threads:
            list(threads.map(lambda daemon: daemon.start(timeout_s=WAIT_S), daemons))

        source_file = home / applications.SOURCE_FILE
        load = Load(endpoint, source_file, scenario.protocols, Random(scenario.seed), scenario.payment_interval_s)
        stack.callback(load.close)
        running = stack.enter_context(
            applications.running(home, class_path, endpoint, scenario.protocols, scenario.commit_interval_ms)
        )
        running.create_connectors()
        running.wait_until("payments are processed", lambda: load.processed >= _MIN_PAYMENTS)
        _wait_for_connectors(running, endpoint)
        yield Site(scenario, cluster, endpoint, daemons, load, running)


def _build_daemons(home, scenario, cluster, endpoint):
    return [_build_mirror(home, endpoint, scenario), *_build_watchers(home, endpoint, cluster)]


def _build_mirror(home, endpoint, scenario):
    settings = _WAL_MIRROR_SETTINGS if scenario.has_wal else _MIRROR_SETTINGS
    arguments = [*settings, "--client-config", str(endpoint.write_client_config(home, "tierd"))]
    remote = create_bucket(home, "mirror")
    return MirrorDaemon(home / "mirror", remote, extra=arguments, bootstrap=endpoint.sasl, has_listener=False)


def _build_watchers(home, endpoint, cluster):
    remote = create_bucket(home, "watch")
    arguments = [*_WATCH_SETTINGS, *endpoint.write_tierd_arguments(home, "tierd")]
    configs = {home / f"watch-{node}": broker.configuration for node, broker in cluster.nodes.items()}
    return [
        WatchDaemon(state, remote, state, arguments, kafka_config=config, has_listener=False)
        for state, config in configs.items()
    ]


def _get_bucket_folder(home, mode):
    return home / f"{mode}-bucket"


def create_bucket(home, mode):
    folder = _get_bucket_folder(home, mode)
    folder.mkdir()
    return f"file:{folder}"


def _create_topics(endpoint, protocols):
    """Streams creates its internal topics itself. One partition of results shows each transaction at once."""
    compacted = {"cleanup.policy": "compact"}
    topics = [NewTopic(name, INPUT_PARTITIONS) for name in INPUT_TOPICS]
    topics += [NewTopic(f"{protocol}-results", 1) for protocol in protocols]
    topics += [NewTopic(f"connect-{name}", 1, config=compacted) for name in ("configs", "offsets", "status")]
    admin = clusters.connect_admin(endpoint)
    for future in admin.create_topics([*topics, NewTopic("lines", 1)]).values():
        future.result(WAIT_S)


def _wait_for_connectors(running, endpoint):
    """Wait until both have committed an offset."""
    admin = clusters.connect_admin(endpoint)

    def has_sink_committed():
        (future,) = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions("connect-sink")]).values()
        return future.exception(WAIT_S) is None and any(row.offset > 0 for row in future.result().topic_partitions)

    def has_source_committed():
        reader.poll()
        return bool(reader.records)

    with closing(Reader(endpoint, ["connect-offsets"])) as reader:
        running.wait_until("the source has committed", has_source_committed)
    running.wait_until("the sink has committed", has_sink_committed)


def _wait_for_purge(running, endpoint, protocols):
    """Wait until each repartition partition has lost records that were written after this call."""
    admin = clusters.connect_admin(endpoint)
    topics = [f"{protocol}-accounts-repartition" for protocol in protocols]
    partitions = [TopicPartition(topic, number) for topic in topics for number in range(INPUT_PARTITIONS)]

    def list_offsets(which):
        futures = admin.list_offsets(dict.fromkeys(partitions, which))
        return {partition: future.result(WAIT_S).offset for partition, future in futures.items()}

    def is_purged():
        return all(start > ends[partition] + 10 for partition, start in list_offsets(OffsetSpec.earliest()).items())

    ends = list_offsets(OffsetSpec.latest())
    running.wait_until("the repartition topics are purged", is_purged)


def _wait_until_archived(running, endpoint, scenario):
    """Wait until a consistent cut is later than this call. It may return to a snapshot before the recovery points.

    tierd's reports decide only when the disaster may begin. The checks do not use them.
    """
    start_ms = time.time() * 1000
    topics = clusters.connect_admin(endpoint).list_topics(timeout=WAIT_S).topics
    partitions = {(name, number) for name in topics if not name.startswith("__") for number in topics[name].partitions}
    mirror, watch = (in_folder(_get_bucket_folder(running.home, mode)).bucket for mode in ("mirror", "watch"))
    buckets = [watch] if scenario.has_wal else [mirror, watch]

    def have_later_snapshots():
        snapshots = [read_kafka_group_offsets(bucket.store, bucket.keys) for bucket in buckets]
        return all(snapshot is not None and snapshot.taken_ms > start_ms for snapshot in snapshots)

    def is_archived(bucket, time_ms):
        reports = include_wal(bucket, list(read_nodes(bucket.store, bucket.keys)))
        points = [point for report in reports for point in report.recovery_points]
        passed = [point for point in points if point.time_ms > time_ms]
        return partitions <= {(point.topic, number) for point in passed for number in point.partitions}

    running.wait_until("the buckets have a later snapshot", have_later_snapshots)
    time_ms = time.time() * 1000 + _CUT_MARGIN_MS
    running.wait_until(
        "the recovery points have passed", lambda: all(is_archived(bucket, time_ms) for bucket in buckets)
    )
    if scenario.has_wal:
        running.wait_until("the WAL has passed", lambda: is_archived(mirror, start_ms + 2 * _CUT_MARGIN_MS))
