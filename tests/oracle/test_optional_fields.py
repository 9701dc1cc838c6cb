"""Every served API and version responds as a real Kafka does when a field is null, empty or at its default."""

import dataclasses
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from kio.index import load_request_schema

from broker.client import Client
from kit.clients.typical_requests import TypicalRequests
from kit.servers import kafka
from kit.servers.daemon import running
from tierd.protocol.codes import API, PRODUCE_SERVED_FROM, ApiKey
from tierd.protocol.generic_codec import field_specs

pytestmark = [pytest.mark.kafka, pytest.mark.e2e, pytest.mark.timeout(400)]

_DISCONNECTED = {"connection": "closed"}
_EMPTY = {"string": "", "bytes": b"", "records": b"", "uuid": None}
_PRESENCE_ONLY = {
    *("host", "port", "node_id", "broker_id", "controller_id", "leader_id", "leader", "cluster_id", "log_dir"),
    *("topic_id", "member_id", "client_host", "documentation", "transaction_start_time", "records"),
    *("producer_id", "member_epoch", "group_epoch", "assignment_epoch", "partition_size"),
}
"""Each cluster has its own values."""
_IGNORED = {"error_message", "total_bytes", "usable_bytes"}
_LISTS_OF_PARTITIONS = ("partitions", "partition_responses", "partition_result", "results_by_partition", "topics")
_UNANSWERED = {
    (ApiKey.PRODUCE, "topic_data.partition_data.records=None"),
    (ApiKey.ADD_PARTITIONS_TO_TXN, "transactions=[]"),
}
"""Kafka may never respond to these requests. tierd must."""
_DIFFERENT_REQUESTS = {
    (ApiKey.TXN_OFFSET_COMMIT, "transactional_id=''"),
    (ApiKey.API_VERSIONS, "client_software_name=''"),
    (ApiKey.API_VERSIONS, "client_software_version=''"),
    (ApiKey.CREATE_PARTITIONS, "topics.assignments=[]"),
    (ApiKey.JOIN_GROUP, "protocols.name=''"),
    (ApiKey.LIST_CONFIG_RESOURCES, "resource_types=[]"),
    (ApiKey.ALTER_PARTITION_REASSIGNMENTS, "topics=[]"),
    (ApiKey.ALTER_USER_SCRAM_CREDENTIALS, "upsertions.salted_password=b''"),
}
_DIFFERENT_FIELDS = {
    ApiKey.API_VERSIONS: r"\.api_keys|_features",
    ApiKey.CREATE_TOPICS: r"\.topic_id",
    ApiKey.DESCRIBE_CONFIGS: r"\.synonyms",
    ApiKey.DESCRIBE_QUORUM: r"high_watermark|current_voters\[|listeners\[",
}
"""These two tables are the "Protocol differences" of storage/ENGINE.md that this test can see."""
_OWN_SETTINGS = ("tierd.", "local.retention.", "remote.storage.enable", "min.insync.replicas", "retention.ms")
"""tierd reports the local limits that are in force, and the test's Kafka has other defaults."""
_BROKER, _BROKER_LOGGER, _CLIENT_METRICS, _GROUP = 4, 8, 16, 32
_OTHER_BROKER_VALUES = {
    *("advertised.listeners", "listeners", "log.dir", "log.dirs", "log.cleaner.enable"),  # set by the test
    *("log.flush.interval.ms", "log.roll.jitter.ms", "log.roll.ms", "log.local.retention.bytes"),  # the value in force
    *("log.local.retention.ms", "log.retention.check.interval.ms", "log.retention.hours", "max.connections"),
    *("queued.max.request.bytes", "remote.log.manager.copier.thread.pool.size", "remote.log.reader.threads"),
    *("sasl.enabled.mechanisms", "sasl.oauthbearer.expected.audience"),
}
"""Every other setting that both brokers have must have the same text. Most of these have another default in tierd."""


class Broker:
    def __init__(self, address, node_id, log_dir):
        host, port = address.rsplit(":", 1)
        self.address = host, int(port)
        self.client = Client(self.address)
        self.requests = TypicalRequests(self.client, node_id, str(log_dir))

    def answer(self, key, version, path, value):
        fields = self.requests.build(key)
        if path:
            fields = replaced(fields, path, value)
        with Client(self.address) as client:
            try:
                return dict(flatten(client.call(key, version, **fields), key))
            except ConnectionError:
                return _DISCONNECTED


@pytest.fixture(scope="module")
def brokers(tmp_path_factory):
    root = tmp_path_factory.mktemp("brokers")
    settings = (
        "offsets.topic.num.partitions=1",
        "transaction.state.log.num.partitions=1",
        "group.initial.rebalance.delay.ms=0",
    )
    options = [f"--set={setting}" for setting in (*settings, f"node.id={kafka.NODE_ID}")]
    with ExitStack() as stack:
        real = stack.enter_context(kafka.running(root / "kafka", {"group.coordinator.append.linger.ms": "0"}))
        tierd = stack.enter_context(running(root / "data", None, *options))
        both = Broker(tierd.address, kafka.NODE_ID, root / "data"), Broker(real.address, kafka.NODE_ID, real.data)
        for broker in both:
            stack.enter_context(broker.client)
        yield both


def iter_variants(schema, typical, above=()) -> Iterator[tuple[tuple[str, ...], object]]:
    """Yield the path of a field and another value for it. In a list, the path leads into the first element."""
    for spec in field_specs(schema):
        path, values = (*above, spec.name), []
        usual = typical.get(spec.name, spec.default)
        if spec.nullable:
            values.append(None)
        if spec.array:
            values.append([])
        elif spec.kafka_type in _EMPTY:
            values.append(_EMPTY[spec.kafka_type])
        if not spec.array and spec.entity is None:
            if spec.default is not dataclasses.MISSING:
                values.append(spec.default)
            elif spec.kafka_type == "bool":
                values.append(False)
        yield from ((path, value) for at, value in enumerate(values) if value != usual and value not in values[:at])
        if spec.entity is not None and typical.get(spec.name):
            yield from iter_variants(spec.entity, usual[0] if spec.array else usual, path)


def replaced(fields, path, value):
    if isinstance(fields, list):
        return [replaced(fields[0], path, value)]
    return {**fields, path[0]: replaced(fields[path[0]], path[1:], value) if path[1:] else value}


def flatten(value, key, path=""):
    """Yield the path and value of each field of a response."""
    name = path.rpartition(".")[2]
    if name in _IGNORED:
        return
    if name in _PRESENCE_ONLY:
        yield path, value if value in (None, "", b"", -1) else "present"
    elif getattr(value, "error_code", None) and (hasattr(value, "base_offset") or hasattr(value, "records")):
        yield f"{path}.error_code", value.error_code  # The other fields of a failed partition have no meaning.
    elif dataclasses.is_dataclass(value):
        for field in dataclasses.fields(value):
            yield from flatten(getattr(value, field.name), key, f"{path}.{field.name}")
    elif isinstance(value, tuple):
        items = sorted((list(flatten(item, key)) for item in value if is_compared(item, key)), key=str)
        yield path, f"{len(items)} items"
        for at, item in enumerate(items):
            yield from ((f"{path}[{at}]{name}", leaf) for name, leaf in item)
    else:
        yield path, value


def is_compared(item, key):
    """Omit the objects of other APIs' requests, settings that are meant to differ, and topics without partitions."""
    if not dataclasses.is_dataclass(item):
        return True
    fields = {spec.name: getattr(item, spec.name) for spec in field_specs(type(item))}
    names = [value for value in fields.values() if isinstance(value, str)]
    if any(name.startswith(("new-", *_OWN_SETTINGS)) and not name.startswith(f"new-{key.value}-") for name in names):
        return False
    if fields.get("error_code"):
        return True
    return all(any(is_compared(one, key) for one in fields[name]) for name in _LISTS_OF_PARTITIONS if name in fields)


@pytest.mark.parametrize("key", API, ids=lambda key: key.name)
def test_responses_are_those_of_kafka(brokers, key):
    first = PRODUCE_SERVED_FROM if key is ApiKey.PRODUCE else API[key].first
    for broker in brokers:
        broker.requests.begin(f"new-{key.value}")
    typical, _ = (broker.requests.build(key) for broker in brokers)
    cases = [
        (version, *variant)
        for version in range(first, API[key].last + 1)
        for variant in [((), None), *iter_variants(load_request_schema(key, version), typical)]
    ]
    unanswered = [case for case in cases if (key, describe(case)) in _UNANSWERED]
    cases = [case for case in cases if case not in unanswered]
    with ThreadPoolExecutor(2) as pool:
        ours, theirs = pool.map(lambda broker: [broker.answer(key, *case) for case in cases], brokers)
    differences = [
        f"v{case[0]} {describe(case)}: {name} is {mine.get(name, 'absent')!r}, not {its.get(name, 'absent')!r}"
        for case, mine, its in zip(cases, ours, theirs, strict=True)
        if (key, describe(case)) not in _DIFFERENT_REQUESTS
        for name in mine | its
        if mine.get(name, "absent") != its.get(name, "absent") and not re.search(_DIFFERENT_FIELDS.get(key, "^$"), name)
    ]
    assert not differences, "\n".join(differences[:20])
    assert _DISCONNECTED not in [*ours, *(brokers[0].answer(key, *case) for case in unanswered)]


def describe(case):
    _, path, value = case
    return f"{'.'.join(path)}={value!r}"


def describe_configs(broker, kind, name):
    """Return the error code, and the settings by name."""
    resources = [{"resource_type": kind, "resource_name": name, "configuration_keys": []}]
    (result,) = broker.client.call(ApiKey.DESCRIBE_CONFIGS, 4, resources=resources, include_synonyms=True).results
    return result.error_code, {row.name: row for row in result.configs}


def test_broker_settings_have_the_names_units_and_types_of_kafka(brokers):
    ours, theirs = (describe_configs(broker, _BROKER, str(kafka.NODE_ID))[1] for broker in brokers)
    shared = ours.keys() & theirs.keys()
    types = {name: {ours[name].config_type, theirs[name].config_type} for name in shared}
    assert {name: both for name, both in types.items() if len(both) > 1} == {}
    assert {name for name in shared if ours[name].value != theirs[name].value} == _OTHER_BROKER_VALUES
    assert shared >= {"min.insync.replicas", "default.replication.factor", "offsets.topic.replication.factor"}
    assert shared >= {"message.max.bytes", "delete.topic.enable", "transaction.max.timeout.ms"}
    assert shared >= {"log.cleaner.dedupe.buffer.size", "offsets.retention.minutes"}


@pytest.mark.parametrize(
    ("kind", "name", "settings"),
    [
        (_GROUP, "any", {"consumer.session.timeout.ms", "consumer.heartbeat.interval.ms"}),
        (_GROUP, "", set()),
        (_CLIENT_METRICS, "any", set()),
        (_CLIENT_METRICS, "", set()),
        *((_BROKER_LOGGER, name, set()) for name in (str(kafka.NODE_ID), "", "99", "x")),
    ],
)
def test_other_resources_have_the_settings_of_kafka_that_tierd_has(brokers, kind, name, settings):
    (our_code, ours), (their_code, theirs) = (describe_configs(broker, kind, name) for broker in brokers)
    assert (our_code, ours) == (their_code, {setting: theirs[setting] for setting in settings})
