"""Java and librdkafka clients keep running through the mishaps of a host, and receive no incorrect response."""

from collections import Counter
from random import Random

import pytest

from kit.fault_injection.s3_proxy import s3_fault_proxy
from kit.workloads.random_mishaps import MISHAPS, OUTDATED_LOGS, MishapRun

pytestmark = [pytest.mark.e2e, pytest.mark.s3, pytest.mark.kafka, pytest.mark.run_first]


@pytest.fixture
def check_mishaps(tmp_path, minio_server, minio_bucket):
    def check(mishaps, seed, **options):
        with s3_fault_proxy(minio_server.endpoint) as proxy:
            run = MishapRun(tmp_path, minio_bucket.with_prefix(tmp_path.name), proxy, seed)
            anomalies = run.run(mishaps, **options)
        for anomaly in anomalies:
            print(*anomaly, sep=": ")
        counts = Counter(str(anomaly.kind) for anomaly in anomalies)
        assert not counts, f"the histories and logs are in {tmp_path}"

    return check


@pytest.mark.timeout(600)
def test_clients_continue_through_each_mishap(check_mishaps):
    check_mishaps(MISHAPS, seed=0)


@pytest.mark.timeout(400)
def test_clients_get_no_answer_from_an_outdated_log(check_mishaps):
    check_mishaps(OUTDATED_LOGS, seed=0)


@pytest.mark.timeout(300)
def test_power_failures_lose_nothing_with_the_default_durability(check_mishaps):
    check_mishaps(2 * [MishapRun.cut_power], seed=0, volatile=())


@pytest.mark.chaos
@pytest.mark.timeout(0)
@pytest.mark.parametrize("seed", range(1, 6))
def test_clients_continue_through_twenty_random_mishaps(check_mishaps, seed):
    random = Random(seed)
    single = [mishap for mishap in (*MISHAPS, *OUTDATED_LOGS) if mishap is not MishapRun.fail_back]
    partial_losses = (MishapRun.lose_one_disk, MishapRun.roll_back)
    mishaps = [*single, *2 * [MishapRun.fail_back]]  # fifteen, because a failback follows a lost host
    mishaps += random.choices([*single, MishapRun.lose_host, *2 * partial_losses], k=5)
    random.shuffle(mishaps)
    check_mishaps(mishaps, seed)
