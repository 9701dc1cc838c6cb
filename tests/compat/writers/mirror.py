"""Writes the fixture `mirror`."""

import copy
import shutil

import confluent_kafka

from compat.installation import (
    WRITTEN_AT,
    stopped_topics,
)
from compat.writers.configuration import MIRROR, TRANSFORMED, install
from compat.writers.workload import Workload, accept_gap, wait_for, write_round
from kit.clients import transactions
from kit.harnesses.daemon_ops import until


def _leave_transactions_undecided(workload, topic):
    """Commit one transaction and abort one. A third stays open, so that a mirror cannot fetch their markers."""
    producers = {name: transactions.producer(workload.address, name) for name in ("committed", "aborted", "open")}
    for name, producer in producers.items():
        producer.begin_transaction()
        producer.produce(topic, name)
        assert producer.flush(60) == 0
    producers["committed"].commit_transaction(60)
    producers["aborted"].abort_transaction(60)


def write_mirror(checkout):
    """Plain and transformed segments, a gap, group offsets, topic settings and the earlier histories of two topics.

    The mirror also has records on its disk only, a stopped partition, and transactions whose topic the source deletes
    before their markers are fetched.
    """
    installation = install("mirror", checkout, MIRROR)
    source_files, earlier_files = installation.root / "source", WRITTEN_AT / "earlier-source"
    source_files.mkdir()
    transformed, truncated = [f"--set={setting}" for setting in TRANSFORMED], ("refetched", "truncated")
    with installation.source() as source:
        workload = Workload(source.address)
        for topic in ("plain", "transactions", "gap", "recreated", "deleted", *truncated):
            workload.create(topic, {"max.message.bytes": "2000000"})
        workload.create("table", {"cleanup.policy": "compact"})
        with installation.mirror(source.address):
            write_round(workload, ("plain", "gap", "table", "recreated", *truncated))
            installation.json("copy", "--wait", "--roll")
        histories = {"recreated": workload.records["recreated"]}
        wait_for(workload.admin.delete_topics(["recreated"]))
        workload.create("recreated", {})
        workload.write("gap", 10)
        wait_for(workload.admin.delete_records([confluent_kafka.TopicPartition("gap", 0, 20)]))
        workload.commit("plain", 25)
        with installation.mirror(source.address, *transformed):
            write_round(workload, ("plain", "gap", "recreated"))
            installation.json("copy", "--wait", "--roll", code=3)  # it reports the gap
            accept_gap(installation, workload)
            write_round(workload, ("plain", "gap", "recreated"))
            installation.json("copy", "--wait", "--roll")
            installation.json("evict")

    shutil.copytree(source_files, earlier_files)
    with installation.source() as source, installation.mirror(source.address):
        lost = Workload(source.address, copy.deepcopy(workload.records))
        for topic in truncated:
            lost.write(topic, 5)
        installation.json("copy", "--wait", "--roll")
    shutil.rmtree(source_files)
    earlier_files.rename(source_files)

    with installation.source() as source:
        workload = Workload(source.address, workload.records)
        for topic in truncated:
            workload.write(topic, 10)
        with installation.mirror(source.address) as mirror:
            until("both truncations are found", lambda: stopped_topics(mirror) == set(truncated))
            installation.json("refetch", "refetched")
            installation.json("copy", "--wait", "--roll", code=3)  # it reports the other stopped partition
            histories["refetched"] = lost.records["refetched"]
            archived = copy.deepcopy(workload.records) | {"truncated": lost.records["truncated"]}
            workload.write("plain", 10)
            _leave_transactions_undecided(workload, "deleted")
            ends = {"plain": len(workload.records["plain"]), "deleted": 2}
            until("all is fetched", lambda: all(mirror.partition(t)["log_end"] == end for t, end in ends.items()))
        wait_for(workload.admin.delete_topics(["deleted"]))
        wait_for(workload.admin.delete_records([confluent_kafka.TopicPartition("plain", 0, ends["plain"])]))
    del workload.records["deleted"], archived["deleted"]
    return {"records": workload.records, "archived": archived, "histories": histories, "group_offset": 25}
