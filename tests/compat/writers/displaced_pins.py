"""Writes the fixture `displaced-pins`: pinned records that a truncation in Kafka has kept out of their own topic."""

import shutil

from compat.writers.configuration import WATCH, install
from compat.writers.workload import Workload
from kit.harnesses.daemon_ops import until
from kit.servers import kafka

_DISCARDED = ("vouched", "stranded")
_WAIT_S = 300


def write_displaced_pins(name, checkout):
    """Kafka has lost three logs of ten records, and each has five new ones.

    The old records of `vouched` and `stranded` were only pinned. The former are uploaded, and the latter still wait.
    Those of `reused` were erased, so its new records are at erased offsets.
    """
    installation = install(name, checkout, WATCH)
    with kafka.running(installation.root / "kafka") as broker:
        workload, pins = Workload(broker.address), broker.data.with_name("data.tierd-pins")

        def is_confirmed(topic):
            return any(path.read_text().startswith("0 10 ") for path in pins.glob(f"{topic}/*/confirmed"))

        def is_archived():
            installation.run("copy", "--wait", "--roll", *installation.config)  # it reports the stranded pins
            folders = (*_DISCARDED, "vouched.displaced", "reused.displaced")
            return all(any(installation.root.glob(f"bucket/{folder}-*/0/*.rsm-manifest")) for folder in folders)

        for topic in ("reused", *_DISCARDED):
            workload.create(topic, {"retention.ms": "-1"})
        workload.write("reused", 10)
        with installation.watch():
            words = "copy", "--wait", "--roll", *installation.config
            until("`reused` is archived", lambda: installation.run(*words).code == 0, timeout_s=_WAIT_S)
            installation.json("erase", "reused", "--yes")
            installation.json("pause", "--why", "keep segments in the pins")
            for topic in _DISCARDED:
                workload.write(topic, 10)
            until("the pins are confirmed", lambda: all(map(is_confirmed, _DISCARDED)), timeout_s=_WAIT_S)
        discarded = {topic: workload.records[topic] for topic in _DISCARDED}
        broker.stop()
        for topic in workload.records:
            shutil.rmtree(broker.data / f"{topic}-0")
        broker.start()
        for topic in workload.records:
            workload.records[topic] = []
            workload.write(topic, 5)
        with installation.watch():
            until("the truncations are found", lambda: any(pins.glob("stranded/*/origin")), timeout_s=_WAIT_S)
            installation.json("resume")
            vouch = "gaps", "vouch", "vouched", *installation.config
            until("the vouch", lambda: installation.run(*vouch).code == 0, timeout_s=_WAIT_S)
            until("all but the stranded pins are archived", is_archived, timeout_s=_WAIT_S)
    return {"written": workload.records, "discarded": discarded}
