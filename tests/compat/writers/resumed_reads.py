"""Writes the fixtures with the progress of --live-only, of keys in several partitions, and of a schema log's replay."""

import json
import shutil

import confluent_kafka

from compat.installation import EXPORT_MOVED, REPLAY_HISTORY, REPLAY_LIVE, REPLAY_MOVED, RESTORE_LIVE, read_checkpoints
from compat.writers.configuration import MIRROR, OWN, install
from compat.writers.interruption import run_until_killed
from compat.writers.workload import Workload, mark_time, wait_for
from kit.harnesses.daemon_ops import topics, until


def write_live_only(name, checkout):
    """A replay and an interrupted restore have selected `kept` and `late`. The source has since deleted `late`.

    It had deleted `early` before. Only the bucket, the target and the restore are kept.
    """
    installation = install(name, checkout, MIRROR)
    with installation.source() as source:
        workload = Workload(source.address)
        for topic in ("early", "kept", "late"):
            workload.create(topic, {})
            workload.write(topic, 5)
        with installation.mirror(source.address) as mirror:

            def delete_before_next_cut(topic):
                installation.json("copy", "--wait", "--roll")
                wait_for(workload.admin.delete_topics([topic]))
                until("the topic is retired", lambda: topic not in topics(mirror), timeout_s=300)
                mark_time()
                workload.write("kept", 5)
                mark_time()
                installation.json("copy", "--wait", "--roll")

            delete_before_next_cut("early")
            restored = {topic: list(workload.records[topic]) for topic in ("kept", "late")}
            with installation.broker("target") as target:
                installation.run_checked(REPLAY_LIVE, target.address)
            run_until_killed(installation, RESTORE_LIVE, r"^replace .*/restored/(kept|late)-0$")
            delete_before_next_cut("late")
    installation.lose_host()
    shutil.rmtree(installation.root / "source")
    return {"written": workload.records, "restored": restored}


def _produce(address, topic, records):
    """Each record is a partition, a key and a value. Equal records also have equal timestamps."""
    producer = confluent_kafka.Producer({"bootstrap.servers": address, "enable.idempotence": True})
    for partition, key, value in records:
        producer.produce(topic, value, key, partition, timestamp=1_700_000_000_000)
    assert producer.flush(60) == 0
    producer.close()


def write_keys_and_history(name, checkout):
    """The state of `moved`, which has one key in partitions 0 and 2, was exported and replayed.

    `history` has four changes of a Debezium schema. Its replay has counted two. The third is in the target without a
    checkpoint, as after a crash.
    """
    installation = install(name, checkout, OWN + '"retention.ms" = -1\n')
    changes = [json.dumps({"source": {}, "position": {"step": number}, "ddl": "CREATE"}) for number in range(4)]
    history = [(0, None, change) for change in changes]
    with installation.serve() as daemon:
        Workload(daemon.address).create("history", {})
        installation.json("topics", "create", "moved", "--partitions", "3")
        _produce(daemon.address, "moved", [(0, "a", "1"), (1, "b", "1"), (2, "a", "2")])
        _produce(daemon.address, "history", history[:2])
        installation.json("copy", "--wait", "--roll")
        for command in (EXPORT_MOVED, REPLAY_MOVED, REPLAY_HISTORY):
            installation.run_checked(command, daemon.address, code=int(command != REPLAY_HISTORY))
        assert [0, 2] in (checkpoint.get("bounds", {}).get("compared") for checkpoint in read_checkpoints(daemon))
        _produce(daemon.address, "history", history[2:])
        _produce(daemon.address, "history-copy", history[2:3])
        installation.json("copy", "--wait", "--roll")
    return {"changes": changes, "sharing_keys": [0, 2]}
