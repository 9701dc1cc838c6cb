"""Times the Kafka APIs of groups and transactions. A step has the requests that a client sends for one operation."""

from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from kio.schema.describe_transactions.v0 import request as describe_api
from kio.schema.list_transactions.v0 import request as list_api

from bench.aged import client
from bench.aged.session import Session, check
from bench.archive.workload import TOPIC

_JOIN_APIS = {"classic": "JoinGroup and SyncGroup", "consumer": "ConsumerGroupHeartbeat"}
_TRANSACTIONAL_ID = "bench"


def measure_group_apis(session: Session) -> None:
    """A group of each protocol commits an old offset in every partition."""
    for protocol in _JOIN_APIS:
        _measure_member(session, protocol)
    groups = list(_JOIN_APIS)
    with AdminClient(_configure(session)) as admin:
        with session.step("ListGroups"):
            listed = {group.group_id for group in admin.list_consumer_groups().result().valid}
            check("missing groups", set(groups) - listed, set())
        with session.step("DescribeGroups and ConsumerGroupDescribe"):
            described = admin.describe_consumer_groups(groups).values()
            check("groups", [future.result().group_id for future in described], groups)
        with session.step("OffsetFetch"):
            (future,) = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(groups[0])]).values()
            offsets = {(item.partition, item.offset) for item in future.result().topic_partitions}
            check("offsets", offsets, {(item.partition, item.offset) for item in _list_old_offsets(session)})
        with session.step("DeleteGroups"):
            for future in admin.delete_consumer_groups(groups).values():
                future.result()


def _measure_member(session: Session, protocol: str) -> None:
    with Consumer(_configure_member(session, protocol)) as consumer:

        def is_assigned() -> bool:
            consumer.poll(0.01)
            return len(consumer.assignment()) == session.archive.partitions

        with session.step(_JOIN_APIS[protocol]):
            consumer.subscribe([TOPIC])
            session.wait(is_assigned, 0)
        with session.step(f"OffsetCommit, `{protocol}` protocol"):
            committed = consumer.commit(offsets=_list_old_offsets(session), asynchronous=False)
            check("errors", {item.error for item in committed}, {None})


def measure_transaction_apis(session: Session) -> None:
    """Each transaction writes to all partitions, and commits their offsets."""
    settings = _configure(session) | {"transactional.id": _TRANSACTIONAL_ID}
    with Producer(settings) as producer, Consumer(_configure_member(session, "classic")) as consumer:
        with session.step("InitProducerId"):
            producer.init_transactions(session.timeout_s)
        for outcome, end in {"commit": producer.commit_transaction, "abort": producer.abort_transaction}.items():
            with session.step(f"AddPartitionsToTxn, TxnOffsetCommit and EndTxn, {outcome}"):
                producer.begin_transaction()
                for partition in range(session.archive.partitions):
                    producer.produce(TOPIC, b"new", partition=partition)
                check("unsent records", producer.flush(session.timeout_s), 0)
                group = consumer.consumer_group_metadata()
                producer.send_offsets_to_transaction(_list_old_offsets(session), group, session.timeout_s)
                end(session.timeout_s)
    with session.step("ListTransactions"):
        request = list_api.ListTransactionsRequest(state_filters=(), producer_id_filters=())
        check("transactions", len(client.call(session, request).transaction_states), 1)
    with session.step("DescribeTransactions"):
        request = describe_api.DescribeTransactionsRequest(transactional_ids=(_TRANSACTIONAL_ID,))
        check("errors", [state.error_code for state in client.call(session, request).transaction_states], [0])


def _configure(session: Session) -> dict[str, object]:
    return {"bootstrap.servers": session.address, "log_level": 3}


def _configure_member(session: Session, protocol: str) -> dict[str, object]:
    """The group is named after its protocol."""
    return _configure(session) | {"group.id": protocol, "group.protocol": protocol, "enable.auto.commit": False}


def _list_old_offsets(session: Session) -> list[TopicPartition]:
    archive = session.archive
    return [TopicPartition(TOPIC, number, archive.offset_at(1)) for number in range(archive.partitions)]
