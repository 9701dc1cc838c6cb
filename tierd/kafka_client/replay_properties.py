"""Selects the client properties of a replay: those of the connection, and the tuning that is safe for it."""

import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from tierd.base.errors import UsageError
from tierd.config.watch import is_confidential
from tierd.kafka_client.client_properties import is_connection_property, merge_properties, normalize_properties
from tierd.kafka_client.properties_file import CLIENT_NAME, describe_entries, read_client_file

_NUMBERS = ("batch.size", "transaction.timeout.ms")
"""The replay reads these too. librdkafka would ignore text after the digits."""
_IGNORED = re.compile(
    # What exactly-once delivery depends on, or a command line option sets.
    r"bootstrap\.servers|metadata\.broker\.list|transactional\.id|enable\.idempotence|(request\.required\.)?acks"
    r"|retries|message\.send\.max\.retries|max\.in\.flight.*|(delivery|message)\.timeout\.ms|delivery\.report\..*"
    r"|isolation\.level|group\..*|enable\.auto\..*|auto\.(offset|commit)\..*|enable\.partition\.eof"
    r"|allow\.auto\.create\.topics|message\.max\.bytes|queue\.buffering\.max\.(messages|kbytes)"
    r"|queuing\.strategy|topic\.blacklist"
    # Tuning of the Java client.
    r"|(key|value)\.(de)?serializer|buffer\.memory|max\.(block\.ms|request\.size|poll\.records)|partitioner\..*"
    r"|default\.api\.timeout\.ms|client\.dns\.lookup|(send|receive)\.buffer\.bytes|fetch\.max\.wait\.ms|metrics?\..*"
    r"|interceptor\.classes|partition\.assignment\.strategy|schema\.registry\..*"
    r"|(basic|bearer)\.auth\..*|exclude\.internal\.topics|socket\.connection\.setup\.timeout\.max\.ms"
    r"|metadata\.max\.idle\.ms|specific\.(avro|protobuf)\..*|spring\..*"
)
_SILENT = {"log_level": "0", "log.queue": "true"}
_TRIAL_PRODUCER = _SILENT | {"message.timeout.ms": "5000"}
_TRIAL_CONSUMER = _SILENT | {"group.id": "tierd", "fetch.max.bytes": "8388608", "fetch.wait.max.ms": "10"}
"""Like a replay's own clients, with whose settings a value such as a long `linger.ms` can conflict."""


def load_properties(file: Path | None, options: Iterable[str], warn: Callable[[str], None]) -> dict[str, str]:
    """Return the normalized properties from *file* and the NAME=VALUE *options*, which win. Raises UsageError.

    The file may be that of any application, so its unusable tuning is ignored. An unusable option is an error.
    """
    entries = {} if file is None else read_client_file(file)
    explicit = dict(map(_parse_option, options))
    overrides = {name: value for name, value in explicit.items() if not _IGNORED.fullmatch(name)}
    tuning = {name: value for name, value in entries.items() if name not in explicit and _is_tuning(name, value)}
    properties = _select_accepted(tuning) | merge_properties(entries, overrides)
    given = entries | explicit
    if ignored := {name for name in given if name not in properties and not is_connection_property(name)}:
        warn(f"ignoring client properties that do not apply to a replay: {describe_entries(given, ignored)}")
    return normalize_properties(properties)


def _parse_option(option: str) -> tuple[str, str]:
    name, equals, value = option.partition("=")
    if not equals or not CLIENT_NAME.fullmatch(name):
        raise UsageError("-X takes NAME=VALUE, such as -X security.protocol=SSL")
    if is_confidential(name):
        raise UsageError(f"-X {name}: other users can see a command line; put it in a --client-config file")
    if _is_invalid_number(name, value):
        raise UsageError(f"the client property {name} must be a number without a unit, and above 0")
    return name, value


def _is_invalid_number(name: str, value: str) -> bool:
    return name in _NUMBERS and not re.fullmatch("[1-9][0-9]{0,9}", value)


def _is_tuning(name: str, value: str) -> bool:
    is_excluded = is_connection_property(name) or _IGNORED.fullmatch(name) or _is_invalid_number(name, value)
    return bool(CLIENT_NAME.fullmatch(name)) and not is_excluded


def _select_accepted(tuning: dict[str, str]) -> dict[str, str]:
    if not tuning or _is_accepted(tuning):
        return tuning
    accepted: dict[str, str] = {}
    for name, value in tuning.items():
        if _is_accepted(accepted | {name: value}):
            accepted[name] = value
    return accepted


def _is_accepted(tuning: Mapping[str, str]) -> bool:
    """Try *tuning* on clients without brokers, because the names and ranges depend on librdkafka's version."""
    from confluent_kafka import Consumer, KafkaException, Producer  # slow to import

    try:
        Producer({**tuning, **_TRIAL_PRODUCER})
        Consumer({**tuning, **_TRIAL_CONSUMER}).close()
    except KafkaException, TypeError, ValueError, AttributeError:
        return False
    return True
