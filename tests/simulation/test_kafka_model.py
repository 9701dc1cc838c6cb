"""The Kafka model keeps Kafka's own guarantees, tierd's parsers accept its files, and it compacts as Kafka does."""

import random
import shutil
import time
from collections import Counter
from dataclasses import replace

import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from kit.golden import golden
from kit.harnesses.daemon_ops import until
from kit.servers import kafka as real_kafka
from simulation.kafka import groups
from simulation.kafka.cluster import Cluster, Removal, Transaction
from simulation.kafka.formats import decode_aborted, decode_batches
from simulation.kafka.workload import Workload
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.storage.recovery.directory_inspection import measure_segment, resolve_files


def run_workload(seed, root, topics, *, brokers, started_ms=1_800_000_000_000):
    rng, now_ms = random.Random(seed), [started_ms]
    cluster = Cluster(rng, lambda: now_ms[0], root, brokers=brokers)
    for name, is_compacted in topics.items():
        cluster.create_topic(name, 1, is_compacted=is_compacted)
    workload = Workload(cluster, rng)
    for _ in range(150):
        now_ms[0] += rng.randrange(2000)
        workload.step()
    return workload


def read_committed(directory, start):
    """Return the records that a `read_committed` consumer gets from the files."""
    aborted = [entry for path in directory.glob("*.txnindex") for entry in decode_aborted(path.read_bytes())]
    batches = [batch for path in sorted(directory.glob("*.log")) for batch in decode_batches(path.read_bytes())]
    return {
        record
        for batch in batches
        for record in batch.records
        if not batch.is_control
        and record.offset >= start
        and not any(
            entry.producer_id == batch.producer_id and entry.first_offset <= record.offset < entry.marker_offset
            for entry in aborted
        )
    }


@pytest.mark.parametrize("seed", range(4))
def test_every_replica_ends_with_the_committed_records(seed, tmp_path):
    workload = run_workload(seed, tmp_path, {"events": False, "table": True}, brokers=2 + seed % 2)
    workload.settle()
    for partition in workload.cluster.partitions:
        committed = [item for item in partition.written if item.is_committed and partition.is_current(item)]
        kept = [item for item in committed if not item.removed_by - {Removal.ELECTION}]
        assert all(item.is_acknowledged for item in kept)
        for replica in partition.replicas.values():
            found = read_committed(replica.directory, replica.log_start)
            assert {item.record for item in kept} <= found <= {item.record for item in committed}
            assert replica.last_stable == replica.end == partition.leader.end
            files = resolve_files(replica.directory)
            assert files.bases == [segment.base for segment in replica.segments]
            assert not any(measure_segment(files.segment(base)).damage for base in files.bases)
            for path in replica.directory.glob("*.snapshot"):
                parse_snapshot(path.read_bytes())


def test_group_records_match_those_of_a_real_broker():
    root = golden("kafka") / "clean"
    topic_id = (root / "multi-0" / "partition.metadata").read_text().split()[-1]
    (log,) = root.glob("__consumer_offsets-0/*.log")
    *_, commit, group = (batch.records[0] for batch in decode_batches(log.read_bytes()))
    assert commit.key == groups.encode_offset_key("g1", "multi", 0)
    assert commit.value == groups.encode_offset(4, 30, 0x1A22BA01921, topic_id, leader_epoch=0)
    assert group.value == groups.encode_empty_group(2, group.timestamp_ms)


@pytest.mark.parametrize(
    ("group", "expected"), [("hello", 99_162_322), ("Hello World", 862_545_276), ("polygenelubricants", 0)]
)
def test_group_hash_is_the_absolute_value_of_the_java_hash(group, expected):
    """These are positive, negative and the smallest integer."""
    assert groups.hash_group(group) == expected


def read_segments(directory, started_ms):
    """Return each segment's batches and aborted transactions. Delete horizons after *started_ms* all become 0."""
    found = {}
    for path in sorted(directory.glob("*.log")):
        index = path.with_suffix(".txnindex")
        batches = [
            replace(batch, delete_horizon_ms=0) if (batch.delete_horizon_ms or 0) > started_ms else batch
            for batch in decode_batches(path.read_bytes())
        ]
        found[path.name] = batches, decode_aborted(index.read_bytes()) if index.exists() else []
    return found


def count_changes(before, after):
    """Count what one round of the cleaner has done, by kind."""
    old, new = ({batch.base: batch for batches, _ in log.values() for batch in batches} for log in (before, after))
    changes = Counter({"merged segment": len(before) - len(after)})
    changes["dropped index entry"] = sum(len(log[1]) for log in before.values()) - sum(
        len(log[1]) for log in after.values()
    )
    for base, batch in old.items():
        has_tombstone = any(record.value is None for record in batch.records)
        kind = "marker" if batch.is_control else "tombstone" if has_tombstone else "data"
        if base not in new:
            changes[f"removed {kind}"] += 1
        elif new[base] != batch:
            changes[f"{'rewritten' if new[base].records else 'emptied'} {kind}"] += 1
    return +changes


@pytest.mark.kafka
@pytest.mark.full
def test_the_cleaner_matches_a_real_broker(tmp_path):
    """Kafka and the model each run one round on the same files, most of which the model has compacted before."""
    source, segment_bytes, started_ms = tmp_path / "source", 500, time.time_ns() // 1_000_000
    stops, expected, changes, checkpoint = {}, {}, Counter(), []
    for seed in range(120):
        name = f"table{seed}"
        workload = run_workload(seed, tmp_path / name, {name: True}, brokers=1, started_ms=started_ms - 3_600_000)
        cluster = workload.cluster
        (partition,), cluster.now_ms = cluster.partitions, lambda: started_ms
        replica, cluster.delete_retention_ms = partition.leader, 86_400_000
        cluster.produce(partition, [b"last"], roll_bytes=0)
        if (stop := replica.find_cleanable_end()) <= replica.cleaned_to:
            continue
        cluster.stop(cluster.brokers[1], is_clean=True)
        shutil.copytree(replica.directory, source / f"{name}-0")
        shutil.copy(replica.directory.with_name(".kafka_cleanshutdown"), source)
        checkpoint.append(f"{name} 0 {replica.cleaned_to}\n")
        before = read_segments(replica.directory, started_ms)
        cluster.clean(partition, 1, segment_bytes=segment_bytes)
        stops[name], expected[name] = stop, read_segments(replica.directory, started_ms)
        changes += count_changes(before, expected[name])
    kinds = {f"{how} {what}" for how in ("removed", "rewritten", "emptied") for what in ("marker", "tombstone", "data")}
    assert changes.keys() == {*kinds, "merged segment", "dropped index entry"}
    (source / "cleaner-offset-checkpoint").write_text(f"0\n{len(checkpoint)}\n{''.join(checkpoint)}")

    settings = {"log.cleaner.enable": "true", "log.cleaner.backoff.ms": "200", "log.cleaner.min.cleanable.ratio": "0"}
    with real_kafka.opened(tmp_path / "real", source, list(stops), settings) as kafka:
        entries = [
            ConfigEntry(key, value, incremental_operation=AlterConfigOpType.SET)
            for key, value in {"cleanup.policy": "compact", "internal.segment.bytes": str(segment_bytes)}.items()
        ]
        admin = AdminClient({"bootstrap.servers": kafka.address})
        resources = [ConfigResource("topic", name, incremental_configs=entries) for name in stops]
        for response in admin.incremental_alter_configs(resources).values():
            response.result()
        done = {f"{name} 0 {stop}" for name, stop in stops.items()}
        path = kafka.data / "cleaner-offset-checkpoint"
        until("all logs are cleaned", lambda: done <= set(path.read_text().splitlines()), timeout_s=120)
        for name, segments in expected.items():
            assert read_segments(kafka.data / f"{name}-0", started_ms) == segments, name
        assert kafka.recovered_nothing(len(stops))


def test_transaction_ends_in_a_replica_that_could_not_truncate_it(tmp_path):
    cluster = Cluster(random.Random(0), lambda: 1_800_000_000_000, tmp_path, brokers=2)
    (partition,) = cluster.create_topic("events", 1).partitions
    old = partition.state.leader
    (new,) = cluster.brokers.keys() - {old}
    cluster.produce(partition, [b"k"], transaction := Transaction(100, 0))
    cluster.elect(partition, new)
    cluster.shrink_in_sync(partition, old)
    cluster.end_transaction(transaction, commit=False)
    cluster.produce(partition, [b"k"], None)
    cluster.delete_records(partition, 1)
    cluster.fetch(partition, old)
    cluster.elect(partition, old)
    for _ in range(2):
        cluster.fetch(partition, new)
    assert partition.leader.last_stable == partition.leader.end
