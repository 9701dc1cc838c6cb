"""A minimal blocking Kafka client for a simulated daemon. It uses the simplest protocol versions that suffice."""

import struct
from contextlib import closing
from io import BytesIO
from typing import NamedTuple

from simulation.kafka.formats import decode_batches
from simulation.kernel import kernel

_PRODUCE, _FETCH, _LIST_OFFSETS, _OFFSET_COMMIT, _OFFSET_FETCH, _FIND_COORDINATOR = 0, 1, 2, 8, 9, 10
_DELETE_RECORDS, _INIT_PRODUCER_ID, _ADD_PARTITIONS, _END_TRANSACTION, _DELETE_GROUPS = 21, 22, 24, 26, 42
_ADD_OFFSETS, _TRANSACTIONAL_COMMIT, _ALTER_CLIENT_QUOTAS = 25, 28, 49
_EARLIEST, _LATEST = -2, -1
_TIMEOUT_MS = 20_000


class KafkaError(ConnectionError):
    """An error code in a response. Like a closed connection, it leaves the outcome of a write unknown."""

    def __init__(self, code):
        super().__init__(f"error code {code}")
        self.code = code


def _string(text):
    return struct.pack(">h", -1) if text is None else struct.pack(">h", len(text)) + text.encode()


def _partition(topic, partition):
    """An array of one topic with an array of one partition, up to the partition's number."""
    return struct.pack(">i", 1) + _string(topic) + struct.pack(">ii", 1, partition)


def _compact(raw):
    """A short string or byte array of a flexible version. Its structures end with a zero for no tagged fields."""
    assert len(raw) < 127
    return bytes([len(raw) + 1]) + raw


def _compact_partition(topic, partition):
    return b"\2" + _compact(topic.encode()) + b"\2" + struct.pack(">i", partition)


class _Response(BytesIO):
    def take(self, layout):
        return struct.unpack(">" + layout, self.read(struct.calcsize(">" + layout)))

    def check(self):
        if (code := self.take("h")[0]) != 0:
            raise KafkaError(code)
        return self

    def skip_to_partition(self):
        self.read(self.take("ih")[1] + 8)
        return self

    def skip_to_compact_partition(self):
        self.read(self.take("bb")[1] + 4)
        return self


def _call(node, api, version, body):
    """Send one request on a new connection. Raise OSError."""
    request = struct.pack(">hhi", api, version, 0) + _string("simulation") + body
    with closing(node.connect()) as connection:
        connection.sendall(struct.pack(">i", len(request)) + request)
        connection.setblocking(False)
        raw = b""
        while len(raw) < 4 or len(raw) < 4 + int.from_bytes(raw[:4], "big"):
            kernel.wait(2 * _TIMEOUT_MS / 1000, readable=connection.fileno())
            if not (piece := connection.recv(1 << 20)):
                raise ConnectionResetError(node.name)
            raw += piece
    return _Response(raw[8:])


def produce(node, topic, partition, batch, transactional_id=None):
    """Return the base offset."""
    head = _string(transactional_id) + struct.pack(">hi", -1, _TIMEOUT_MS)
    body = head + _partition(topic, partition) + struct.pack(">i", len(batch.raw)) + batch.raw
    return _call(node, _PRODUCE, 3, body).skip_to_partition().check().take("q")[0]


def init_producer(node, transactional_id, timeout_ms=10_000):
    """Return the producer id and epoch. An open transaction of *transactional_id* is aborted."""
    if transactional_id is not None:
        find_transaction_coordinator(node, transactional_id)
    response = _call(node, _INIT_PRODUCER_ID, 0, _string(transactional_id) + struct.pack(">i", timeout_ms))
    response.take("i")
    return response.check().take("qh")


def produce_in_transaction_v2(node, topic, partition, batch, transactional_id):
    """Add the partition to the transaction implicitly, and return the base offset."""
    head = b"\0" + _compact(transactional_id.encode()) + struct.pack(">hi", -1, _TIMEOUT_MS)
    response = _call(node, _PRODUCE, 12, head + _compact_partition(topic, partition) + _compact(batch.raw) + bytes(3))
    response.take("b")
    return response.skip_to_compact_partition().check().take("q")[0]


def bump_epoch(node, transactional_id, producer, timeout_ms):
    """Return the id and epoch with which *producer* resumes after an error."""
    body = b"\0" + _compact(transactional_id.encode()) + struct.pack(">iqh", timeout_ms, *producer) + b"\0"
    response = _call(node, _INIT_PRODUCER_ID, 4, body)
    response.take("bi")
    return response.check().take("qh")


def find_transaction_coordinator(node, transactional_id):
    _call(node, _FIND_COORDINATOR, 1, _string(transactional_id) + b"\1")


def add_partition(node, transactional_id, producer, topic, partition):
    body = _string(transactional_id) + struct.pack(">qh", *producer) + _partition(topic, partition)
    response = _call(node, _ADD_PARTITIONS, 0, body)
    response.take("i")
    response.skip_to_partition().check()


def end_transaction(node, transactional_id, producer, *, commit):
    response = _call(node, _END_TRANSACTION, 0, _string(transactional_id) + struct.pack(">qh?", *producer, commit))
    response.take("i")
    response.check()


def end_transaction_v2(node, transactional_id, producer, *, commit):
    """Use transaction version 2, and return the next producer id and epoch."""
    name = _compact(transactional_id.encode())
    response = _call(node, _END_TRANSACTION, 5, b"\0" + name + struct.pack(">qh?", *producer, commit) + b"\0")
    response.take("bi")
    return response.check().take("qh")


def commit_offset_in_transaction(node, transactional_id, producer, group, place, offset):
    name, identity = _string(transactional_id), struct.pack(">qh", *producer)
    _call(node, _FIND_COORDINATOR, 1, _string(group) + b"\0")
    response = _call(node, _ADD_OFFSETS, 0, name + identity + _string(group))
    response.take("i")
    response.check()
    body = name + _string(group) + identity + _partition(*place) + struct.pack(">q", offset) + _string("")
    response = _call(node, _TRANSACTIONAL_COMMIT, 0, body)
    response.take("i")
    response.skip_to_partition().check()


def commit_offset_in_transaction_v2(node, transactional_id, producer, group, place, offset):
    _call(node, _FIND_COORDINATOR, 1, _string(group) + b"\0")
    names = _compact(transactional_id.encode()) + _compact(group.encode())
    no_member = struct.pack(">i", -1) + _compact(b"") + b"\0"
    row = _compact_partition(*place) + struct.pack(">qi", offset, -1) + _compact(b"")
    body = b"\0" + names + struct.pack(">qh", *producer) + no_member + row + bytes(3)
    response = _call(node, _TRANSACTIONAL_COMMIT, 5, body)
    response.take("bi")
    response.skip_to_compact_partition().check()


def delete_records(node, topic, partition, offset):
    response = _call(node, _DELETE_RECORDS, 0, _partition(topic, partition) + struct.pack(">qi", offset, _TIMEOUT_MS))
    response.take("i")
    response.skip_to_partition().take("q")
    response.check()


def commit_offset(node, group, topic, partition, offset):
    """Commit as a consumer that has not joined the group, and that repeats leader epoch 0 as some clients do."""
    _call(node, _FIND_COORDINATOR, 1, _string(group) + b"\0")
    head = _string(group) + struct.pack(">i", -1) + _string("")
    body = head + _partition(topic, partition) + struct.pack(">qi", offset, 0) + _string("")
    response = _call(node, _OFFSET_COMMIT, 6, body)
    response.take("i")
    response.skip_to_partition().check()


def committed_offset(node, group, topic, partition):
    """Return None if the group has no offset for the partition."""
    _call(node, _FIND_COORDINATOR, 1, _string(group) + b"\0")
    response = _call(node, _OFFSET_FETCH, 1, _string(group) + _partition(topic, partition)).skip_to_partition()
    offset, metadata_bytes = response.take("qh")
    response.read(max(0, metadata_bytes))
    response.check()
    return None if offset < 0 else offset


def delete_group(node, group):
    response = _call(node, _DELETE_GROUPS, 0, struct.pack(">i", 1) + _string(group))
    response.read(response.take("iih")[2])
    response.check()


def set_quota(node, client_id, name, value):
    entity = struct.pack(">i", 1) + _string("client-id") + _string(client_id)
    change = struct.pack(">i", 1) + _string(name) + struct.pack(">d?", value, False)
    response = _call(node, _ALTER_CLIENT_QUOTAS, 0, struct.pack(">i", 1) + entity + change + b"\0")
    response.take("ii")
    response.check()


def earliest_offset(node, topic, partition):
    return list_offset(node, topic, partition, _EARLIEST)


def latest_offset(node, topic, partition):
    return list_offset(node, topic, partition, _LATEST)


def list_offset(node, topic, partition, timestamp_ms):
    body = struct.pack(">i", -1) + _partition(topic, partition) + struct.pack(">q", timestamp_ms)
    return _call(node, _LIST_OFFSETS, 1, body).skip_to_partition().check().take("qq")[1]


class Fetched(NamedTuple):
    """One partition of a Fetch response, as a `read_committed` consumer sees it."""

    records: list
    next_offset: int
    last_stable: int


def fetch_committed(node, topic, partition, offset, max_bytes=1 << 16):
    head = struct.pack(">iiiib", -1, 500, 1, 1 << 16, 1)
    response = _call(node, _FETCH, 4, head + _partition(topic, partition) + struct.pack(">qi", offset, max_bytes))
    response.take("i")
    _, last_stable = response.skip_to_partition().check().take("qq")
    return _read_records(response, offset, last_stable)


def fetch_in_session(node, session, positions, changed, max_bytes):
    """Send the *changed* ones of the *positions*. Return the session's next id and epoch, and what was fetched."""
    body = struct.pack(">iiiibiii", -1, 100, 1, max_bytes, 1, *session, len(changed))
    for topic, partition in changed:
        body += _string(topic) + struct.pack(">iiqqi", 1, partition, positions[topic, partition], -1, max_bytes)
    response = _call(node, _FETCH, 7, body + struct.pack(">i", 0))
    response.take("i")
    session_id, topics = response.check().take("ii")
    fetched = {}
    for _ in range(topics):
        topic = response.read(response.take("h")[0]).decode()
        for _ in range(response.take("i")[0]):
            place = topic, response.take("i")[0]
            _, last_stable, _ = response.check().take("qqq")
            fetched[place] = _read_records(response, positions[place], last_stable)
    return (session_id, session[1] + 1), fetched


def _read_records(response, offset, last_stable):
    aborted = [response.take("qq") for _ in range(response.take("i")[0])]
    batches = list(decode_batches(response.read(max(0, response.take("i")[0]))))
    records = [record for record in committed_records(batches, aborted) if record.offset >= offset]
    return Fetched(records, batches[-1].stop if batches else offset, last_stable)


def committed_records(batches, aborted):
    """Filter as Kafka's consumer does. *aborted* has pairs of a producer id and a transaction's first offset."""
    pending, aborting = sorted(aborted, key=lambda pair: pair[1]), set()
    for batch in batches:
        while pending and pending[0][1] < batch.stop:
            aborting.add(pending.pop(0)[0])
        if batch.is_abort:
            aborting.discard(batch.producer_id)
        elif not batch.is_control and not (batch.is_transactional and batch.producer_id in aborting):
            yield from batch.records
