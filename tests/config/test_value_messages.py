"""The message about an invalid value names the setting, and gives the allowed values once."""

import pytest

from kit.builders.kafka_config import parse_kafka_config
from tierd.base.errors import UsageError
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load


@pytest.mark.parametrize(
    ("setting", "word"), [("log.level=verbose", "warning"), ("message.timestamp.type=x", "CreateTime")]
)
def test_choices_are_listed_once(tmp_path, setting, word):
    with pytest.raises(UsageError) as refused:
        load(CommandLineOptions(data=(tmp_path,), sets=(setting,)))
    assert str(refused.value).count(word) == 1


@pytest.mark.parametrize(
    ("line", "start"),
    [
        ('listeners="PLAINTEXT://:9092"', "listeners: "),
        ('advertised.listeners="PLAINTEXT://kafka:9092"', "advertised.listeners: "),
        ("advertised.listeners=kafka:9092", "advertised.listeners: "),
        ('port="9092"', "host.name or port: "),
    ],
)
def test_invalid_listener_names_its_kafka_property(line, start):
    with pytest.raises(ValueError, match=f"^{start}"):
        parse_kafka_config(line)
