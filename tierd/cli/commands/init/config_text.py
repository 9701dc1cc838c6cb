"""The text of a commented configuration file and of its environment file. No I/O."""

import json
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from tierd.config.forgotten_units import add_unit
from tierd.config.model import MIRROR, OWN, WATCH
from tierd.config.setting_names import FILE_TABLES, find_table

Value = str | int | list[str]


class _Entry(NamedTuple):
    """A setting of the template. Without a value, it is shown as a comment with *example*."""

    key: str
    example: Value
    comment: str = ""
    modes: tuple[str, ...] = (OWN, WATCH, MIRROR)
    is_quoted: bool = False
    """Needed if the name of another setting is a prefix of *key*."""


_PIN_LIMIT = """\
Choose what an outage of the bucket may cost. tierd pins Kafka's segments until they are uploaded.
Without a limit (the default, or 0), no record is lost, but pins can FILL KAFKA'S DISK.
Above a limit, the oldest pins of segments that Kafka has deleted are dropped, which can LOSE RECORDS."""
_RETENTION = "DELETES older records of all topics. By default, the bucket keeps everything."

_TABLES: Mapping[str, tuple[_Entry, ...]] = {
    "": (
        _Entry("mode", WATCH, "Upload the partitions that the local Kafka broker leads.", (WATCH,)),
        _Entry("mode", MIRROR, "Fetch the topics of a Kafka cluster and upload them.", (MIRROR,)),
        _Entry("data", "/var/lib/tierd/data", "The logs. Use a list for several disks.", (OWN, MIRROR)),
        _Entry("state", "/var/lib/tierd/data.tierd", "Databases and the read cache. Back up its registry.sqlite."),
        _Entry("node.id", 1, "The broker's id, if server.properties does not have it.", (WATCH,)),
        _Entry("num.partitions", 3, "The default partition count of new topics.", (OWN,)),
        _Entry("log.level", "info", "debug, info, warning or error."),
    ),
    "watch": (
        _Entry(
            "kafka.config", "/etc/kafka/server.properties", "Provides the log directories, id and address.", (WATCH,)
        ),
        _Entry("log.dirs", ["/var/lib/kafka/data"], modes=(WATCH,)),
        _Entry("bootstrap", "127.0.0.1:9092", modes=(WATCH,)),
        _Entry("topics.exclude", ["tmp-*"], "Topics that are not archived.", (WATCH,)),
        _Entry("pin.max.bytes", "100GiB", _PIN_LIMIT, (WATCH,), is_quoted=True),
    ),
    "watch.client": (
        _Entry("security.protocol", "sasl_ssl", "librdkafka properties for the connection to Kafka.", (WATCH,)),
        _Entry("sasl.mechanism", "SCRAM-SHA-512", modes=(WATCH,)),
        _Entry("sasl.username", "tierd", modes=(WATCH,)),
    ),
    "mirror": (
        _Entry("bootstrap", "kafka:9092", modes=(MIRROR,)),
        _Entry("client.config", "/etc/tierd/client.properties", "Client properties for TLS and SASL.", (MIRROR,)),
        _Entry("topics.include", ["*"], "Topics that are archived.", (MIRROR,)),
        _Entry("topics.exclude", ["tmp-*"], "Topics that are not archived.", (MIRROR,)),
        _Entry("fetch.bytes.per.second", "50MiB", "Limit the traffic from the source.", (MIRROR,)),
    ),
    "listener": (
        _Entry(
            "address",
            "127.0.0.1:9092",
            "For Kafka clients. Before you open it to a network, see docs/setup/security.md.",
            (OWN,),
        ),
        _Entry(
            "address",
            "127.0.0.1:19092",
            "Serve the archive to Kafka clients. See docs/setup/security.md.",
            (WATCH, MIRROR),
        ),
    ),
    "http": (_Entry("address", "127.0.0.1:9644", "The status page, /health and /metrics, without authentication."),),
    "remote": (
        _Entry(
            "url",
            "s3://BUCKET/PREFIX/",
            "The bucket, which must exist, or file:DIR. If unset, nothing is uploaded.",
            (OWN,),
        ),
        _Entry("url", "s3://BUCKET/PREFIX/", "The bucket, which must exist, or file:DIR.", (WATCH, MIRROR)),
        _Entry("cache.bytes", "20GiB", "Disk space for data that is read from the bucket."),
    ),
    "remote.s3": (
        _Entry("endpoint", "https://s3.example.org", "For servers other than AWS. Credentials: see the .env file."),
        _Entry("region", "eu-west-1"),
    ),
    "remote.azure": (
        _Entry("account.url", "https://ACCOUNT.blob.core.windows.net", "For an az://CONTAINER/PREFIX/ URL."),
    ),
    "defaults": (
        _Entry("local.retention.ms", "3d", "How long uploaded records also stay on the local disk.", (OWN,)),
        _Entry("retention.ms", "365d", _RETENTION, (OWN,)),
        _Entry("local.retention.ms", "1h", "How long uploaded records also stay on the local disk.", (MIRROR,)),
        _Entry("retention.ms", "365d", _RETENTION, (MIRROR,)),
        _Entry("tierd.archive.max.age.ms", "15m", "Upload records of this age from Kafka's active segments.", (WATCH,)),
    ),
}
_HEADER = """\
# tierd's configuration. Commented settings are examples; `tierd config show --effective` lists all values in force.
# After a change, run `tierd config check`, then reload or restart the service.
# If you change a directory, allow the new one in the systemd unit too."""
_WATCH_RETENTION = f"""
# {_RETENTION} Uncomment both lines.
# [topics."*"]
# retention.ms = "365d\""""
_FOOTER = """
# Settings of one topic, or of a pattern such as "logs-*". This does not create a topic.
# [topics."NAME"]
# retention.ms = "90d"
"""

ENVIRONMENT_TEXT = """\
# Credentials for tierd, one NAME=value per line. Restart the service after a change.
# systemd passes them to the service. Commands that use the .toml file of the same name read them too.
# Leave the AWS variables unset on a host with an instance role.
#AWS_ACCESS_KEY_ID=
#AWS_SECRET_ACCESS_KEY=

# For Azure, one of these, or neither with a managed identity:
#AZURE_STORAGE_CONNECTION_STRING=
#AZURE_STORAGE_SAS_TOKEN=

# In watch mode or mirror mode, the password for Kafka:
#TIERD_WATCH_CLIENT_SASL_PASSWORD=
#TIERD_MIRROR_CLIENT_SASL_PASSWORD=
"""


def render_config(mode: str, values: Mapping[str, Value], topics: Mapping[str, Mapping[str, str]]) -> str:
    """Return the file. *values* has the daemon's settings by path, and the topic defaults as `defaults.NAME`."""
    tables: dict[str, dict[str, Value]] = {table: {} for table in _TABLES}
    for path, value in values.items():
        table = find_table(path)
        tables[table][path.removeprefix(f"{table}.")] = value
    lines = [_HEADER]
    for table in ("", *FILE_TABLES):
        body = list(_render_table([entry for entry in _TABLES[table] if mode in entry.modes], tables[table]))
        if body:
            lines += ["", *([f"[{table}]"] if table else []), *body]
    for topic, settings in topics.items():
        written = {name: add_unit(name, text) for name, text in settings.items()}
        lines += ["", f"[topics.{_toml(topic)}]", *_render_table([], written)]
    if mode == WATCH and "*" not in topics:
        lines.append(_WATCH_RETENTION)
    return "\n".join([*lines, _FOOTER])


def render_sample_config() -> str:
    """Return the text of docs/tierd.toml."""
    values = {"data": "/var/lib/tierd/data", "http.address": "127.0.0.1:9644", "remote.url": "s3://archive/kafka/"}
    return render_config(OWN, values, {})


def _render_table(entries: list[_Entry], values: Mapping[str, Value]) -> Iterator[str]:
    for entry in entries:
        yield from (f"# {line}" for line in entry.comment.splitlines())
        name = _toml(entry.key) if entry.is_quoted else entry.key
        yield f"{'' if entry.key in values else '# '}{name} = {_toml(values.get(entry.key, entry.example))}"
    for key, value in values.items():
        if all(key != entry.key for entry in entries):
            yield f"{_toml(key)} = {_toml(value)}"  # quoted, because one setting's name can be a prefix of another's


def _toml(value: Value) -> str:
    return json.dumps(value, ensure_ascii=False)
