"""Names that are not settings: Kafka's broker-level names, AWS's spellings and typing errors."""

import re
from pathlib import Path

import pytest

from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load_report
from tierd.config.topic_definitions import BY_NAME
from tierd.config.unknown_names import EQUIVALENTS, FIELDS

KAFKA_NAMES = (Path(__file__).parent / "kafka_broker_settings.txt").read_text().splitlines()[1:]


def reason(assignment: str) -> str:
    (problem,) = load_report(CommandLineOptions(data=(Path("d"),), sets=(assignment,))).problems
    return str(problem)


def test_every_kafka_name_is_accepted_or_answered_without_a_guess():
    for name in set(KAFKA_NAMES) - {*FIELDS, *BY_NAME}:
        message = reason(f"{name}=hush://hush!")
        assert re.search("in tierd, set |is replaced by|has no equivalent", message), message
        assert "did you mean" not in message
        assert "hush" not in message or name in ("log.dir", "log.dirs")


def test_equivalents_map_kafka_names_to_tierd_names():
    assert set(EQUIVALENTS) <= set(KAFKA_NAMES) - {*FIELDS, *BY_NAME}
    assert set(EQUIVALENTS.values()) <= {*FIELDS, *BY_NAME}


@pytest.mark.parametrize(
    ("assignment", "expected"),
    [
        ("log.retention.hours=168", 'retention.ms under [defaults]. It takes a unit, such as "7d".'),
        ("LOG_RETENTION_BYTES=1073741824", "retention.bytes under [defaults]."),
        ("defaults.message.max.bytes=2097152", "max.message.bytes."),
        ("ssl.key.password=hush", "listener.ssl.key.password."),
    ],
)
def test_equivalent_of_a_kafka_setting_is_named(assignment, expected):
    assert reason(assignment).endswith(f"in tierd, set {expected}")


@pytest.mark.parametrize(
    ("name", "intended"),
    [
        ("remote.s3.secret_access_key", "remote.s3.secret.access.key"),
        ("aws_secret_access_key", "remote.s3.secret.access.key"),
        ("remote.s3.secretAccessKey", "remote.s3.secret.access.key"),
        ("remote.s3.aws_access_key_id", "remote.s3.access.key.id"),
        ("remote.endpoint_url", "remote.s3.endpoint"),
        ("remote.s3.bucket", "remote.url"),
        ("num_partitions", "num.partitions"),
        ("retention.hours", "retention.ms"),
        ("log.retention.days", "retention.ms"),
        ("log.retnetion.hours", "retention.ms"),
        ("local.retention.hours", "local.retention.ms"),
        ("remote.retention.ms", "retention.ms"),
        ("disk.evict.bytes", "tierd.disk.evict.bytes"),
        ("remote.s3.num.partitions", "num.partitions"),
        ("listeners.internal.address", "listeners.INTERNAL.address"),
        ("group.consumer.sesion.timeout.ms", "group.consumer.session.timeout.ms"),
        ("cache.retention.ms", None),
        ("remote.threads.max", None),
        ("code", None),
    ],
)
def test_suggestion_is_certain_and_omits_the_value(name, intended):
    message = reason(f"{name}=hush")
    suggested = re.search(r"did you mean ([\w.]+)", message)
    assert (suggested and suggested[1]) == intended
    assert "hush" not in message


def test_name_cannot_control_the_terminal():
    message = reason("\x1b[31m" + "x" * 100_000 + "=1")
    assert message.isprintable()
    assert len(message) < 1000
