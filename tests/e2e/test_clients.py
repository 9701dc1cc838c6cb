"""Unmodified clients produce, consume in a group, and seek by offset and time, before and after eviction."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kit.clients import aiokafka_client, kafka_tools, kcat, traffic
from kit.clients.programs import PROGRAMS
from kit.harnesses import daemon_ops
from kit.servers import kafka
from kit.servers.daemon import Daemon, running

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]

RECORDS = 5_000


@pytest.fixture
def tierd(tmp_path: Path) -> Iterator[Daemon]:
    settings = ("--set=segment.bytes=1MiB", "--set=group.initial.rebalance.delay.ms=100")
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", *settings) as daemon:
        yield daemon
        assert daemon.stop() == 0


def upload_and_evict(tierd: Daemon, topic: str) -> None:
    """Upload and evict everything except an empty active segment."""
    daemon_ops.copy(tierd, roll=True)
    daemon_ops.evict(tierd)
    row = tierd.partition(topic)
    assert row["local_start"] == row["log_end"] == row["copied_to"], row


@pytest.mark.parametrize(
    ("write", "read", "group", "time"),
    [
        pytest.param(
            traffic.produce_confluent,
            traffic.consume_confluent,
            traffic.group_confluent,
            traffic.offset_at_confluent,
            id="confluent-kafka",
        ),
        pytest.param(
            traffic.produce_kafka_python,
            traffic.consume_kafka_python,
            traffic.group_kafka_python,
            traffic.offset_at_kafka_python,
            id="kafka-python",
        ),
        pytest.param(
            aiokafka_client.produce,
            aiokafka_client.consume,
            aiokafka_client.group,
            aiokafka_client.offset_at,
            id="aiokafka",
        ),
        *(
            pytest.param(one.produce, one.consume, one.group, one.offset_at, id=name, marks=pytest.mark.programs)
            for name, one in PROGRAMS.items()
        ),
    ],
)
def test_client_reads_the_same_log_from_both_tiers(
    tierd: Daemon,
    write: Callable[..., None],
    read: Callable[..., list[traffic.Message]],
    group: Callable[..., list[traffic.Message]],
    time: Callable[[str, str, int], int],
) -> None:
    sent = list(traffic.stream("c", 0, RECORDS, 1000))
    write(tierd.address, "c", sent)
    for where in ("local", "remote"):
        assert traffic.digest(group(tierd.address, "c", f"g-{where}", RECORDS)) == traffic.digest(sent), where
        for start in (0, 1, RECORDS // 3, RECORDS - 1):
            assert traffic.digest(read(tierd.address, "c", start, RECORDS)) == traffic.digest(sent[start:]), where
            assert time(tierd.address, "c", traffic.T0_MS + start * traffic.STEP_MS) == start, where
        if where == "local":
            upload_and_evict(tierd, "c")


@pytest.mark.kafka
def test_java_pattern_consumer_reads_both_tiers(tierd: Daemon) -> None:
    for topic in ("ev-1", "other"):
        traffic.produce_confluent(tierd.address, topic, traffic.stream("k", 0, 10, 10))
    upload_and_evict(tierd, "ev-1")
    traffic.produce_confluent(tierd.address, "ev-1", traffic.stream("k", 10, 20, 10))
    output = kafka.java(*kafka.prepare_program("ConsumePattern"), tierd.address, "g", "ev-.*", "20")
    assert output.splitlines() == [*(f"ev-1 {n} k-{n}" for n in range(20)), "ev-1", "UnknownTopicIdException"]


@pytest.mark.extra
def test_kcat_reads_the_same_log_from_both_tiers(tierd: Daemon) -> None:
    """kcat sets the timestamps itself, so its first read is the reference."""
    given = list(traffic.stream("k", 0, RECORDS, 1000))
    kcat.produce(tierd.address, "k", given)
    sent = kcat.consume(tierd.address, "k", 0, RECORDS)
    assert [(m.offset, m.key, m.value) for m in sent] == [(m.offset, m.key, m.value) for m in given]
    for where in ("local", "remote"):
        assert traffic.digest(kcat.group(tierd.address, "k", f"g-{where}", RECORDS)) == traffic.digest(sent), where
        for start in (0, 1, RECORDS // 3, RECORDS - 1):
            assert kcat.consume(tierd.address, "k", start, RECORDS) == sent[start:], where
            first = next(m.offset for m in sent if m.timestamp_ms >= sent[start].timestamp_ms)
            assert kcat.offset_at(tierd.address, "k", sent[start].timestamp_ms) == first, where
        if where == "local":
            upload_and_evict(tierd, "k")
    nulls_and_headers = ("-K:", "-Z", "-H", "a=1", "-H", "empty=", "-H", "null")
    kcat.kcat(tierd.address, "-P", "-t", "k", "-p", 0, *nulls_and_headers, stdin='no key\nno value:\nk:"\\\t\n')
    daemon_ops.copy(tierd, roll=True)
    template = r"%t %p %o %T %K[%k] %S[%s] %h %%\x41\t\\\n"
    expected = kcat.kcat(tierd.address, "-C", "-q", "-e", "-t", "k", "-p", 0, "-o", -5, "-f", template)
    assert tierd.run_command("cat", "k", "--last", "5", "-f", template).stdout == expected
    assert expected.count("\n") == 5


@pytest.mark.kafka
def test_kafka_tools_read_the_same_log_from_both_tiers(tierd: Daemon, tmp_path: Path) -> None:
    with kafka_tools.running(tierd.address, tmp_path) as kafkas:

        def run_tool(tool: str, *words: str) -> str:
            output = kafkas.run(tool, *words)
            assert output.status == 0, output
            return output.text

        output = run_tool("VerifiableProducer", "--topic", "j", "--max-messages", "3000", "--acks", "-1")
        assert '"acked":3000' in output.replace(" ", "")
        perf = ("--topic", "p", "--num-records", "20000", "--record-size", "500", "--throughput", "-1")
        props = (f"bootstrap.servers={tierd.address}", "acks=all", "enable.idempotence=true")
        assert "20000 records sent" in run_tool("ProducerPerformance", *perf, "--producer-props", *props)
        console = ("consumer.ConsoleConsumer", "--topic", "j")
        for where in ("local", "remote"):
            from_start = ("--from-beginning", "--max-messages", "3000", "--group", f"console-{where}")
            lines = run_tool(*console, *from_start).splitlines()
            assert [n for n in lines if n.isdigit()] == [str(n) for n in range(3000)], where
            lines = run_tool(*console, "--partition", "0", "--offset", "1500", "--max-messages", "1500").splitlines()
            assert [n for n in lines if n.isdigit()] == [str(n) for n in range(1500, 3000)], where
            read = run_tool("ConsumerPerformance", "--topic", "p", "--num-records", "20000")
            assert "20000" in read.replace(",", " ").split(), read
            assert "j:0:3000" in run_tool("GetOffsetShell", "--topic", "j", "--time", "-1")
            assert "j:0:0" in run_tool("GetOffsetShell", "--topic", "j", "--time", "0")
            if where == "local":
                upload_and_evict(tierd, "j")
