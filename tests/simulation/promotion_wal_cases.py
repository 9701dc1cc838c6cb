"""A scripted promotion that continues the mirror's write-ahead log."""

import json

from simulation import readers
from simulation.kafka.cluster import Transaction
from simulation.kernel import kernel
from simulation.mirror_cases import Case
from simulation.reports import copy_everything


def promotion_empties_a_logged_partition(rng, root):
    """All records of `t` follow the cut, which an open transaction in `other` holds back."""
    case = Case(rng, root, settings={"remote.groups.interval.ms": 5_000, "remote.wal.interval.ms": 5_000})
    case.wait_for_mirror()
    later, case.partition = case.partition, case.cluster.partitions[0]
    case.produce("h", Transaction(100, 0))
    case.partition = later
    kernel.sleep(5)
    case.produce("ab")
    case.wait_for_mirror()
    case.mirror.crash()
    case.mirror.start("--promote")
    assert case.mirror.wait_until_ready(), case.mirror.daemon.err
    assert copy_everything(case.mirror, "60s")[0] == 0, case.mirror.last_output
    case.mirror.stop()
    code, document = readers.run_restore(case.bucket, "--topic", "t")
    assert (code, document["partitions"][0]["log_end"]) == (0, 0), json.dumps(document)
    assert readers.verify(case.bucket)["verdict"] == "OK"


CASES = {"promotion_empties_a_logged_partition": promotion_empties_a_logged_partition}
