"""Writes the fixture `unproven-end`: the head of a deleted topic whose end no leader has recorded."""

import shutil

from compat.writers.configuration import WATCH, install
from compat.writers.interruption import start_until_killed
from compat.writers.workload import Workload, wait_for
from kit.fault_injection.kill_point import TIERER
from kit.harnesses.daemon_ops import head, until
from kit.servers import kafka

_LONG_ROUNDS = ("remote.head.interval.ms=3s", "remote.refresh.interval.ms=3s")
"""With short ones, the end may be settled before the first head is written."""


def write_unproven_end(name, checkout):
    """Kafka has deleted a topic while tierd was down. Its records are in the pins, and the bucket has only its head."""
    installation = install(name, checkout, WATCH)
    with kafka.running(installation.root / "kafka") as broker:
        workload, pins = Workload(broker.address), broker.data.with_name("data.tierd-pins")

        def is_confirmed():
            return any(path.read_text().startswith("0 10 ") for path in pins.glob("deleted/*/confirmed"))

        with installation.watch():
            installation.run("copy", "--wait", *installation.config)
            installation.json("pause", "--why", "keep segments in the pins")
            workload.create("deleted", {"retention.ms": "-1", "file.delete.delay.ms": "0"})
            workload.write("deleted", 10)
            until("the pins are confirmed", is_confirmed, timeout_s=300)
        wait_for(workload.admin.delete_topics(["deleted"]))
        until("Kafka has deleted it", lambda: not any(broker.data.glob("deleted-0*")), timeout_s=300)
        for path in (installation.root / "state", *installation.root.glob("bucket/tierd/partitions/deleted-*")):
            shutil.rmtree(path)  # this ends the pause, and removes any head that the leader has written in spite of it
        start_until_killed(
            installation, installation.watch_daemon(*_LONG_ROUNDS), TIERER, r"^bucket\.put tierd/partitions/deleted-"
        )
    stored = head(installation.root / "bucket", "deleted")
    assert stored["may_end_later"], stored
    return {"written": workload.records}
