"""A program that queries an `UnstableCluster` as watch mode does at startup, and checks every result.

Its argument is a JSON object with the arguments of `run`, and it prints its counts as JSON. It is a separate process
so that a test can freeze it, and survives a crash of librdkafka.
"""

import faulthandler
import json
import random
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from kit.fakes.unstable_cluster import log_end, log_start, topic_names
from tierd.base.clock import SystemClock
from tierd.base.ids import TopicPartition
from tierd.kafka_client.admin import ClusterUnavailable
from tierd.watch.cluster.cluster_client import ClusterClient

_QUERY_THREADS = 3
_QUERY_SIZES = (1, 3, 10, 30, 100, 300, 300, 300, 1000, 10_000)
_CLIENT_LIFETIME = 40
"""The longest lifetime of a client, in request timeouts."""
_HANG_S = 90
"""How long after its duration the program prints the stacks of its threads and fails."""


def _poll_metadata(client, topics, deadline):
    counts = Counter()
    while time.monotonic() < deadline:
        try:
            client.topics(dict.fromkeys(topics), stale=topics[:3])
            client.confirm_led(0)
            counts["metadata polls"] += 1
        except ClusterUnavailable:
            counts["failed metadata polls"] += 1
    return counts


def _poll_ends(client, partitions, deadline, rng):
    counts = Counter()
    while time.monotonic() < deadline:
        size = min(rng.choice(_QUERY_SIZES), len(partitions))
        first = rng.randrange(len(partitions) - size + 1)
        ends = client.ends(partitions[first : first + size])
        for name, found in ends.items():
            start, end = log_start(name.topic, name.partition), log_end(name.topic, name.partition)
            assert (found.log_start, found.last_stable, found.high_watermark) == (start, end, end), (name, found)
        counts.update({"queries": 1, "answered partitions": len(ends), "unanswered partitions": size - len(ends)})
    return counts


def run(bootstrap, topic_count, partition_count, timeout_s, duration_s, seed):
    rng, counts = random.Random(seed), Counter()
    topics = topic_names(topic_count)
    partitions = [TopicPartition(topic, number) for topic in topics for number in range(partition_count)]
    end = time.monotonic() + duration_s
    # On a slow machine, it continues until both outcomes have occurred.
    while time.monotonic() < end or not (counts["answered partitions"] and counts["unanswered partitions"]):
        client = ClusterClient({"bootstrap.servers": bootstrap}, SystemClock(), timeout_s)
        deadline = time.monotonic() + rng.uniform(0, min(_CLIENT_LIFETIME * timeout_s, duration_s / 8))
        with ThreadPoolExecutor(1 + _QUERY_THREADS) as threads:
            polls = [threads.submit(_poll_metadata, client, topics, deadline)]
            for _ in range(_QUERY_THREADS):
                polls.append(threads.submit(_poll_ends, client, partitions, deadline, random.Random(rng.random())))
        for poll in polls:
            counts.update(poll.result())
        counts["clients"] += 1
    return counts


if __name__ == "__main__":
    arguments = json.loads(sys.argv[1])
    faulthandler.enable()
    faulthandler.dump_traceback_later(arguments["duration_s"] + _HANG_S, exit=True)
    print("started", flush=True)
    print(json.dumps(run(**arguments)))
