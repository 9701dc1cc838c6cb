"""Writes the fixture `source-ids`: a mirror whose source has gained topic ids."""

from compat.writers.configuration import MIRROR, install
from compat.writers.workload import Workload
from kit.fault_injection.kafka_proxy import kafka_proxy_to
from kit.fault_injection.service_imitations import REDPANDA_2024


def write_source_ids(name, checkout):
    """The history of `plain` began with an assigned id, and has adopted the source's. Ten records are not fetched."""
    installation, history_ids = install(name, checkout, MIRROR), set()
    with installation.source() as source, kafka_proxy_to(source.address, REDPANDA_2024) as without_ids:
        workload = Workload(source.address)
        workload.create("plain", {})
        for address in (without_ids.address, source.address):
            workload.write("plain", 10)
            with installation.mirror(address) as mirror:
                installation.json("copy", "--wait", "--roll")
                history_ids.add(mirror.partition("plain")["topic_id"])
        workload.write("plain", 10)
        (history_id,) = history_ids
        assert history_id != source.partition("plain")["topic_id"]
    return {"written": workload.records, "history_id": history_id}
