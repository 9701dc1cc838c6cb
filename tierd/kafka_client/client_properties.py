"""Reads the properties for connecting to a cluster, in librdkafka's names or those of Kafka's Java client.

No message contains a property's value, or a name that could be a misplaced secret.
"""

import logging
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from tierd.base.errors import UsageError
from tierd.base.java_properties import parse_properties
from tierd.config.input_files import MAX_PROPERTIES_BYTES, decode_text, read_input_file
from tierd.config.modes import KafkaSource
from tierd.kafka_client.java_login import convert_login

log = logging.getLogger(__name__)

_NAME = re.compile(r"[a-z][a-z0-9_]*(\.[a-z0-9_]+)+|acks|retries|debug|log_level|partitioner")
_JKS_MAGIC = b"\xfe\xed\xfe\xed"
_RENAMED = {
    "ssl.truststore.certificates": "ssl.ca.pem",
    "ssl.keystore.certificate.chain": "ssl.certificate.pem",
    "ssl.keystore.key": "ssl.key.pem",
    "sasl.mechanisms": "sasl.mechanism",
    "sasl.oauthbearer.client.credentials.client.id": "sasl.oauthbearer.client.id",
    "sasl.oauthbearer.client.credentials.client.secret": "sasl.oauthbearer.client.secret",
}
_CONNECTION = re.compile(r"(security|ssl|sasl|https|enable\.(ssl|sasl)|plugin|config\.providers)\b.*|client\.(id|rack)")
_JAVA_ONLY = re.compile(
    r"ssl\.(enabled\.protocols|protocol|(key|trust)manager\.algorithm)|sasl\.login\.(refresh|retry|connect|read)\..*"
    r"|sasl\.kerberos\.ticket\..*|sasl\.oauthbearer\.scope\.claim\.name"
)
_NUMBERS = ("batch.size", "transaction.timeout.ms")
"""The replay reads these too. librdkafka would ignore text after the digits."""
_IGNORED = re.compile(
    # What exactly-once delivery depends on, or a command line option sets.
    r"bootstrap\.servers|metadata\.broker\.list|transactional\.id|enable\.idempotence|(request\.required\.)?acks"
    r"|retries|message\.send\.max\.retries|max\.in\.flight.*|(delivery|message)\.timeout\.ms|delivery\.report\..*"
    r"|isolation\.level|group\..*|enable\.auto\..*|auto\.(offset|commit)\..*|enable\.partition\.eof"
    r"|allow\.auto\.create\.topics|message\.max\.bytes|queue\.buffering\.max\.(messages|kbytes)"
    # Tuning of the Java client.
    r"|(key|value)\.(de)?serializer|buffer\.memory|max\.(block\.ms|request\.size|poll\.records)|partitioner\..*"
    r"|default\.api\.timeout\.ms|client\.dns\.lookup|(send|receive)\.buffer\.bytes|fetch\.max\.wait\.ms|metrics?\..*"
    r"|interceptor\.classes|partition\.assignment\.strategy|ssl\.(enabled\.protocols|protocol)|schema\.registry\..*"
    r"|(basic|bearer)\.auth\..*|exclude\.internal\.topics|socket\.connection\.setup\.timeout\.max\.ms"
    r"|metadata\.max\.idle\.ms|specific\.(avro|protobuf)\..*|spring\..*"
)


def load_properties(file: Path | None, options: Iterable[str], warn: Callable[[str], None]) -> dict[str, str]:
    """Return a replay's properties from *file* and the NAME=VALUE *options*, which win. Raises UsageError."""
    given = {} if file is None else _read_file(file)
    for option in options:
        name, equals, value = option.partition("=")
        if not equals or not _NAME.fullmatch(name):
            raise UsageError("-X takes NAME=VALUE, such as -X security.protocol=SSL")
        if _is_confidential(name):
            raise UsageError(f"-X {name}: other users can see a command line; put it in a --client-config file")
        given[name] = value
    for name in _NUMBERS:
        if not re.fullmatch("[1-9][0-9]{0,9}", given.get(name, "1")):
            raise UsageError(f"the client property {name} must be a number without a unit, and above 0")
    if ignored := sorted(filter(_IGNORED.fullmatch, given)):
        warn(f"ignoring client properties that do not apply to a replay: {', '.join(ignored)}")
    return to_librdkafka({name: value for name, value in given.items() if name not in ignored})


def load_source_properties(source: KafkaSource) -> dict[str, str]:
    """Return the properties for connecting to the archived cluster. Raises UsageError."""
    return load_connection_properties(source.client_config, source.client_properties())


def load_connection_properties(file: Path | None, settings: Mapping[str, str]) -> dict[str, str]:
    """Return a daemon's properties from *file* and its *settings*, which win. Raises UsageError.

    The file may be that of any application, so only the properties of the connection are taken from it.
    """
    given = {} if file is None else _read_file(file)
    if ignored := sorted(name for name in given if not _CONNECTION.fullmatch(name)):
        log.debug("ignoring client properties that do not concern the connection: %s", ", ".join(ignored))
    return {name: value for name, value in given.items() if name not in ignored and name not in settings} | {**settings}


def redact(text: str, properties: Mapping[str, str]) -> str:
    """Remove the secrets of *properties* from a message of a client library."""
    for name, value in properties.items():
        if value and _is_confidential(name):
            text = re.sub(rf"(?<!\w){re.escape(value)}(?!\w)", "(secret)", text)
    return text


def _is_confidential(name: str) -> bool:
    from tierd.config.watch import is_confidential  # loads pydantic, which the offset reader process does without

    return is_confidential(name)


def _read_file(file: Path) -> dict[str, str]:
    raw = read_named_file(file, "--client-config")
    try:
        text = decode_text(raw, "utf-8")
    except UnicodeDecodeError:
        text = raw.decode("latin-1")
    try:
        properties = parse_properties(text)
    except ValueError:
        raise UsageError(f"{file} is not a properties file: it has an invalid escape sequence") from None
    for number, name in enumerate(properties, 1):
        if not _NAME.fullmatch(name):
            raise UsageError(
                f"{file}: entry {number} is not a client property; a value that continues on the next line needs a "
                "backslash at the end of the line"
            )
    return {name: value.strip() for name, value in properties.items()}


def read_named_file(file: Path, source: str) -> bytes:
    """Read the file that the option or property *source* names. Raises UsageError."""
    try:
        return read_input_file(file, MAX_PROPERTIES_BYTES)
    except OSError as error:
        raise UsageError(f"{source}: cannot read {file}: {error.strerror}") from None


def to_librdkafka(given: Mapping[str, str]) -> dict[str, str]:
    """Translate the names of the Java client, and keep librdkafka's. This is idempotent. Raises UsageError.

    Only MSK's IAM login has no such names, and keeps its `sasl.jaas.config`.
    """
    if "config.providers" in given:
        raise UsageError("config.providers is not supported; put the values themselves into the client properties")
    properties = {_RENAMED.get(name, name): value for name, value in given.items() if not _JAVA_ONLY.fullmatch(name)}
    for name, value in properties.items():
        if name.endswith(".pem"):  # continuation lines have joined the lines of the PEM text
            properties[name] = re.sub(r"\s*(-----[A-Z0-9 ]+-----)\s*", r"\n\1\n", value).lstrip()
    if properties.get("ssl.endpoint.identification.algorithm") == "":
        properties["ssl.endpoint.identification.algorithm"] = "none"
    endpoint_tls = convert_login(properties)
    _convert_truststore(endpoint_tls)
    if not endpoint_tls.keys() <= {"ssl.ca.location", "ssl.ca.pem", "ssl.protocol"}:
        raise UsageError("sasl.jaas.config: of the ssl.* options, only ssl.truststore.location is supported")
    properties |= {name.replace("ssl", "https"): value for name, value in endpoint_tls.items() if ".ca." in name}
    _convert_truststore(properties)
    _convert_keystore(properties)
    return properties


def _convert_truststore(properties: dict[str, str]) -> None:
    location, password, _ = (
        properties.pop(f"ssl.truststore.{name}", None) for name in ("location", "password", "type")
    )
    if not location:
        return
    raw = read_named_file(Path(location), "ssl.truststore.location")
    if b"-----BEGIN" in raw:
        properties.setdefault("ssl.ca.location", location)
        return
    from cryptography.hazmat.primitives.serialization import Encoding, pkcs12  # slow to import

    try:
        _, first, others = pkcs12.load_key_and_certificates(raw, password.encode() if password else None)
    except ValueError:
        cause = "librdkafka cannot read JKS" if raw.startswith(_JKS_MAGIC) else "wrong password, or not PKCS12"
        raise UsageError(
            f"ssl.truststore.location: {cause}; run `keytool -list -rfc -keystore {location} > ca.pem`, and set "
            "ssl.truststore.location=ca.pem"
        ) from None
    pem = b"".join(certificate.public_bytes(Encoding.PEM) for certificate in filter(None, (first, *others)))
    properties.setdefault("ssl.ca.pem", pem.decode())


def _convert_keystore(properties: dict[str, str]) -> None:
    properties.pop("ssl.keystore.type", None)
    if not (location := properties.get("ssl.keystore.location")):
        return
    raw = read_named_file(Path(location), "ssl.keystore.location")
    if raw.startswith(_JKS_MAGIC):
        raise UsageError(
            f"ssl.keystore.location: librdkafka cannot read JKS; run `keytool -importkeystore -srckeystore {location} "
            "-destkeystore client.p12 -deststoretype PKCS12`, and set ssl.keystore.location=client.p12"
        )
    if b"-----BEGIN" in raw:
        del properties["ssl.keystore.location"]
        properties.pop("ssl.keystore.password", None)
        properties |= {"ssl.certificate.location": location, "ssl.key.location": location}


normalize_properties = to_librdkafka
