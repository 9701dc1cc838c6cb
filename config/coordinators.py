"""Settings of the group coordinator and the transaction coordinator."""

from typing import Annotated

from tierd.config.section import Section, Setting
from tierd.config.topic_settings import DAY_MS, HOUR_MS, MAX_PARTITIONS, MIB
from tierd.config.value_types import BYTES, MILLIS, MINUTES, Number


class GroupSettings(Section):
    initial_delay_ms: Annotated[
        int,
        Setting(
            "group.initial.rebalance.delay.ms",
            Number(0, HOUR_MS, MILLIS),
            "How long an empty group waits for more members before its first rebalance. Use 3s if many consumers "
            "start together.",
        ),
    ] = 0
    max_size: Annotated[int, Setting("group.max.size", Number(1, 2**31 - 1), "Maximum members per group.")] = 2**31 - 1
    offset_metadata: Annotated[
        int, Setting("offset.metadata.max.bytes", Number(0, 32_767), "Maximum size of a committed offset's metadata.")
    ] = 4096
    consumer_session_ms: Annotated[
        int,
        Setting(
            "group.consumer.session.timeout.ms",
            Number(1_000, HOUR_MS, MILLIS),
            "Consumer protocol (KIP-848): a member is removed after this long without a heartbeat.",
        ),
    ] = 45_000
    consumer_heartbeat_ms: Annotated[
        int,
        Setting(
            "group.consumer.heartbeat.interval.ms",
            Number(100, HOUR_MS, MILLIS),
            "Consumer protocol: heartbeat interval. Must be below the session timeout.",
        ),
    ] = 5_000
    consumer_max_size: Annotated[
        int, Setting("group.consumer.max.size", Number(1, 2**31 - 1), "Consumer protocol: maximum members per group.")
    ] = 2**31 - 1
    retention_minutes: Annotated[
        int,
        Setting(
            "offsets.retention.minutes",
            Number(1, 2**31 - 1, MINUTES),
            "How long committed offsets are kept after their group becomes empty, or after the commit for topics "
            "that it no longer reads.",
        ),
    ] = 7 * 24 * 60
    expiry_check_ms: Annotated[
        int,
        Setting(
            "offsets.retention.check.interval.ms",
            Number(1, DAY_MS, MILLIS),
            "Interval between checks for expired offsets.",
        ),
    ] = 600_000
    memory_bytes: Annotated[
        int,
        Setting(
            "tierd.groups.memory.bytes",
            Number(MIB, unit=BYTES),
            "Memory limit for all groups, members and offsets (about 2 KiB per small group). Beyond it, new ones "
            "fail with POLICY_VIOLATION.",
        ),
    ] = 256 * MIB


class TransactionSettings(Section):
    topic_partitions: Annotated[
        int,
        Setting(
            "transaction.state.log.num.partitions",
            Number(1, MAX_PARTITIONS),
            "Partitions of __transaction_state at creation.",
        ),
    ] = 50
    max_timeout_ms: Annotated[
        int,
        Setting(
            "transaction.max.timeout.ms",
            Number(1, 2**31 - 1, MILLIS),
            "Maximum transaction.timeout.ms that a producer may request.",
        ),
    ] = HOUR_MS // 4
    unused_ms: Annotated[
        int,
        Setting(
            "transactional.id.expiration.ms",
            Number(1, 2**31 - 1, MILLIS),
            "How long an unused transactional id is kept.",
        ),
    ] = 7 * DAY_MS
    memory_bytes: Annotated[
        int,
        Setting(
            "tierd.transactions.memory.bytes",
            Number(MIB, unit=BYTES),
            "Memory limit for all transactional ids (about 1 KiB each) and open transactions. Beyond it, new ones "
            "fail with POLICY_VIOLATION.",
        ),
    ] = 128 * MIB
    producer_expiry_ms: Annotated[
        int,
        Setting(
            "producer.id.expiration.ms",
            Number(1, 2**31 - 1, MILLIS),
            "How long a partition keeps the state of an idle producer without an open transaction.",
        ),
    ] = DAY_MS
