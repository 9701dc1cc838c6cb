"""A simulated source that is not Apache Kafka: it rebuilds its batches for each response, and gains topic ids."""

import struct
from dataclasses import dataclass, field, replace

import confluent_kafka

from simulation import kafka_hosts, source_client
from simulation.kafka.admin import AdminClient
from simulation.kafka.formats import decode_batches
from simulation.kernel import kernel
from simulation.source_client import SourceClient
from tierd.base.ids import NO_ID, Uuid
from tierd.mirror import topic_identity


@dataclass
class Upgrade:
    """The topics that exist before it get a new id from the source.

    The mirror is made to assign them the model's ids, under which the ledger expects them in the archive.
    """

    old_brokers: set = field(default_factory=set)
    """These report no ids."""
    gained_ids: dict = field(default_factory=dict)
    """By the model's id."""

    @classmethod
    def prepare(cls, cluster):
        ids = {topic.name.encode(): Uuid.parse(topic.id) for topic in cluster.topics}
        topic_identity.hash_id = lambda seed: ids[seed.split()[0]]
        return cls(set(cluster.brokers), {topic_id: Uuid(topic_id.raw[::-1]) for topic_id in ids.values()})

    def report_id(self, broker_id, model_id):
        return NO_ID if broker_id in self.old_brokers else self.gained_ids.get(model_id, model_id)


def imitate_other_source(upgrade):
    """Replace the clients that daemons create from now on."""
    source_client.SourceClient = lambda *arguments: _OtherSource(upgrade, *arguments)
    kafka_hosts.AdminClient = lambda *arguments: _OtherAdmin(upgrade, *arguments)


class _OtherAdmin(AdminClient):
    def __init__(self, upgrade, *arguments):
        super().__init__(*arguments)
        self._upgrade = upgrade

    def _describe_topic(self, name):
        described = super()._describe_topic(name)
        topic_id = self._upgrade.report_id(self._connect().id, Uuid.parse(self._find_topic(name).id))
        described.topic_id = confluent_kafka.Uuid(*struct.unpack(">qq", topic_id.raw))
        return described


class _OtherSource(SourceClient):
    def __init__(self, upgrade, *arguments):
        super().__init__(*arguments)
        self._upgrade = upgrade

    async def _describe(self, broker, names):
        metadata = await super()._describe(broker, names)
        for name, topic in metadata.topics.items():
            metadata.topics[name] = replace(topic, topic_id=self._upgrade.report_id(broker.id, topic.topic_id))
        return metadata

    def _find_partition(self, broker_id, name):
        if (topic := self._cluster.brokers[broker_id].topics.get(name.topic)) is not None:
            reported = self._upgrade.report_id(broker_id, Uuid.parse(topic.id))
            is_same = name.topic_id == reported or NO_ID in (name.topic_id, reported)
            name = name._replace(topic_id=Uuid.parse(topic.id) if is_same else NO_ID)
        return super()._find_partition(broker_id, name)

    def _read(self, broker_id, name, position, **options):
        fetched = super()._read(broker_id, name, position, **options)
        if not fetched.records or name.topic.startswith("__"):
            return fetched
        replica = self._find_partition(broker_id, name).replicas[broker_id]
        batches = list(decode_batches(bytes(fetched.records)))
        stored = (batch for segment in replica.all_segments for batch in segment.batches)
        earlier = [batch for batch in stored if replica.log_start <= batch.base < batches[0].base]
        rebuilt = [batch for batch in _rebuild([*earlier[-2:], *batches], self._rng) if batch.stop > position.offset]
        if rebuilt[0].base < batches[0].base:
            kernel.count("merged batch below the fetch offset")
        return fetched._replace(records=memoryview(bytearray().join(batch.raw for batch in rebuilt)))


def _rebuild(batches, rng):
    """Split and merge at random. The batches of transactions, and those with a delete horizon, stay as they are."""
    rebuilt = []
    for piece in (piece for batch in batches for piece in _split(batch)):
        last = rebuilt[-1] if rebuilt else piece
        is_adjacent = (last.stop, last.leader_epoch) == (piece.base, piece.leader_epoch)
        if is_adjacent and _is_plain(last) and _is_plain(piece) and rng.random() < 0.7:
            rebuilt[-1] = _with_records(last, last.base, piece.stop, last.records + piece.records)
        else:
            rebuilt.append(piece)
    return rebuilt


def _split(batch):
    if not _is_plain(batch):
        return [batch]
    bounds = [batch.base, *(record.offset for record in batch.records[1:]), batch.stop]
    return [_with_records(batch, *bounds[at : at + 2], (record,)) for at, record in enumerate(batch.records)]


def _is_plain(batch):
    return bool(batch.records) and not batch.is_transactional and batch.delete_horizon_ms is None


def _with_records(batch, base, stop, records):
    anonymous = replace(batch, producer_id=-1, producer_epoch=-1, sequence=-1)
    max_ms = max(record.timestamp_ms for record in records)
    return replace(anonymous, base=base, stop=stop, records=records, max_timestamp_ms=max_ms)
