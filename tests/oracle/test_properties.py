"""tierd reads every generated properties file that Kafka's classes accept, and gets their values."""

import json
from collections import Counter
from pathlib import Path

import pytest

from kit.builders.kafka_config import KafkaConfig, parse_kafka_config
from kit.builders.properties_spellings import PropertiesSpeller
from kit.seeds import seeds
from kit.servers import kafka
from tierd.base.java_properties import parse_properties
from tierd.config.input_files import read_properties_text
from tierd.config.location_types import HostPort
from tierd.kafka_client.client_properties import load_connection_properties
from tierd.kafka_client.java_login import JAAS, is_complete_jaas, parse_jaas

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(300)]

COUNTS = {"syntax": 3000, "broker": 600, "client": 2000}


def read_with_kafka(cases):
    """Return the values of each case, or None if Kafka refuses it."""
    requests = "".join(f"{kind} {raw.hex()}\n" for kind, raw in cases)
    output = kafka.java(*kafka.prepare_program("ReadProperties"), stdin=requests, timeout_s=240)
    responses = [json.loads(line[1:]) for line in output.split("\n") if line.startswith("=")]
    return [None if isinstance(response, str) else response for response in responses]


def compare_syntax(file, expected):
    text = read_properties_text(file)
    if expected is None:
        with pytest.raises(ValueError, match="hexadecimal"):
            parse_properties(text)
    else:  # Java may read a last line with only a backslash as the empty key
        assert parse_properties(text) | {"": ""} == expected | {"": ""}


def compare_broker(file, expected):
    if expected is None:
        return
    advertised = expected["advertised"]
    protocol, host, port = next((listener for listener in advertised if listener[0] == "PLAINTEXT"), advertised[0])
    assert parse_kafka_config(read_properties_text(file)) == KafkaConfig(
        log_dirs=tuple(map(Path, expected["log_dirs"])),
        node_id=expected["node_id"],
        bootstrap=HostPort(host or "127.0.0.1", port),
        security_protocol=protocol,
        listeners=tuple(HostPort(host or "0.0.0.0", port) for _, host, port in expected["bound"]),
    )


def compare_client(file, expected):
    properties = load_connection_properties(file, {})
    assert is_complete_jaas(properties[JAAS]) == (expected is not None)
    if expected is not None:
        assert properties["client.id"] == expected["client_id"]
        assert tuple(parse_jaas(properties[JAAS])) == (expected["module"], expected["options"])


@pytest.mark.parametrize("seed", seeds(20, in_ci=1))
def test_generated_files_are_read_as_by_kafka(tmp_path, monkeypatch, seed):
    speller = PropertiesSpeller(seed, tmp_path)
    kinds = {
        "syntax": (speller.generate_syntax, compare_syntax),
        "broker": (speller.generate_broker_file, compare_broker),
        "client": (speller.generate_client_file, compare_client),
    }
    cases = [(kind, generate().encode("latin-1")) for kind, (generate, _) in kinds.items() for _ in range(COUNTS[kind])]
    for name, value in speller.environment.items():
        monkeypatch.setenv(name, value)
    accepted, file = Counter(), tmp_path / "case.properties"
    for (kind, raw), expected in zip(cases, read_with_kafka(cases), strict=True):
        accepted[kind] += expected is not None
        file.write_bytes(raw)
        try:
            kinds[kind][1](file, expected)
        except Exception as error:
            error.add_note(f"{kind}: {raw!r}")
            raise
    assert all(accepted[kind] > count / 2 for kind, count in COUNTS.items()), accepted
