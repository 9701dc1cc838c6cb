"""ClusterClient on an overloaded machine and an unstable cluster: it must not crash, hang or return a wrong offset."""

import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress

import pytest

from kit.fakes.unstable_cluster import unstable_cluster
from kit.paths import KIT
from kit.servers.daemon import running

pytestmark = pytest.mark.e2e

# glibc overwrites freed memory, except in its per-thread cache, so that a use after free crashes.
POISON_FREED_MEMORY = {"MALLOC_PERTURB_": "165", "GLIBC_TUNABLES": "glibc.malloc.tcache_count=0"}
EXIT_S = 150
SEED = 1


def freeze_repeatedly(process, timeout_s, rng, deadline):
    """Stop *process* at random moments until it exits, often for longer than *timeout_s*. Return how often."""
    freezes = 0
    while process.poll() is None and time.monotonic() < deadline:
        process.send_signal(signal.SIGSTOP)
        time.sleep(rng.uniform(0, 2 * timeout_s))
        process.send_signal(signal.SIGCONT)
        freezes += 1
        with suppress(subprocess.TimeoutExpired):
            process.wait(rng.uniform(0, 6 * timeout_s))
    return freezes


@pytest.mark.parametrize(
    ("topics", "partitions", "timeout_s", "duration_s"),
    [
        (10, 30, 0.1, 8),
        pytest.param(10, 30, 0.05, 120, marks=pytest.mark.chaos),
        pytest.param(90, 100, 2.0, 120, marks=pytest.mark.chaos),
    ],
)
def test_queries_survive_timeouts_elections_and_freezes(tmp_path, topics, partitions, timeout_s, duration_s):
    with (
        running(tmp_path / "data") as daemon,
        unstable_cluster(daemon.address, topics=topics, partitions=partitions, seed=SEED) as cluster,
    ):
        cluster.fault_rate, cluster.max_delay_s = 0.1, 2 * timeout_s
        arguments = {"bootstrap": cluster.bootstrap, "topic_count": topics, "partition_count": partitions}
        arguments |= {"timeout_s": timeout_s, "duration_s": duration_s, "seed": SEED}
        command = [sys.executable, "-m", "kit.workloads.cluster_queries", json.dumps(arguments)]
        env = os.environ | POISON_FREED_MEMORY | {"PYTHONPATH": f"{KIT.parent}:{KIT.parent.parent}"}
        with (
            (tmp_path / "stderr").open("w") as stderr,
            subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=stderr, text=True) as process,
        ):
            try:
                assert process.stdout.readline() == "started\n", (tmp_path / "stderr").read_text()
                freezes = freeze_repeatedly(process, timeout_s, random.Random(SEED), time.monotonic() + duration_s)
                output = process.communicate(timeout=EXIT_S)[0]
            finally:
                process.kill()
    assert process.returncode == 0, (tmp_path / "stderr").read_text()
    counts = cluster.counts + Counter(json.loads(output))
    print({"freezes": freezes, **counts})
    assert freezes
    assert counts["answered partitions"]
    assert counts["unanswered partitions"]
