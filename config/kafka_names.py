"""Kafka's broker settings that tierd does not have under the same name: their equivalent, or why there is none."""

import re
from collections.abc import Mapping

_LISTENER_NAMES = (
    "connection.failed.authentication.delay.ms",
    "connections.max.reauth.ms",
    "max.connections",
    "max.connections.per.ip",
    "sasl.enabled.mechanisms",
    "sasl.oauthbearer.clock.skew.seconds",
    "sasl.oauthbearer.expected.audience",
    "sasl.oauthbearer.expected.issuer",
    "sasl.oauthbearer.sub.claim.name",
    "sasl.server.max.receive.size",
    "ssl.client.auth",
    "ssl.key.password",
    "ssl.principal.mapping.rules",
)
EQUIVALENTS: Mapping[str, str] = {
    **{name: f"listener.{name}" for name in _LISTENER_NAMES},
    "advertised.listeners": "listener.advertised",
    "broker.id": "node.id",
    "connections.max.idle.ms": "listener.idle.ms",
    "listeners": "listener.address",
    "log.cleaner.delete.retention.ms": "delete.retention.ms",
    "log.cleaner.max.compaction.lag.ms": "max.compaction.lag.ms",
    "log.cleaner.min.cleanable.ratio": "min.cleanable.dirty.ratio",
    "log.cleaner.min.compaction.lag.ms": "min.compaction.lag.ms",
    "log.cleanup.policy": "cleanup.policy",
    "log.dir": "data",
    "log.dirs": "data",
    "log.flush.interval.messages": "flush.messages",
    "log.flush.interval.ms": "flush.ms",
    "log.index.interval.bytes": "index.interval.bytes",
    "log.index.size.max.bytes": "segment.index.bytes",
    "log.local.retention.bytes": "local.retention.bytes",
    "log.local.retention.ms": "local.retention.ms",
    "log.message.timestamp.after.max.ms": "message.timestamp.after.max.ms",
    "log.message.timestamp.before.max.ms": "message.timestamp.before.max.ms",
    "log.message.timestamp.type": "message.timestamp.type",
    "log.preallocate": "preallocate",
    "log.retention.bytes": "retention.bytes",
    "log.retention.hours": "retention.ms",
    "log.retention.minutes": "retention.ms",
    "log.retention.ms": "retention.ms",
    "log.roll.hours": "segment.ms",
    "log.roll.jitter.hours": "segment.jitter.ms",
    "log.roll.jitter.ms": "segment.jitter.ms",
    "log.roll.ms": "segment.ms",
    "log.segment.bytes": "segment.bytes",
    "log.segment.delete.delay.ms": "file.delete.delay.ms",
    "message.max.bytes": "max.message.bytes",
    "queued.max.request.bytes": "listener.max.in.flight.bytes",
    "remote.log.manager.copier.thread.pool.size": "remote.copy.threads",
    "remote.log.manager.copy.max.bytes.per.second": "remote.upload.bytes.per.second",
    "remote.log.manager.fetch.max.bytes.per.second": "remote.download.bytes.per.second",
    "remote.log.reader.threads": "remote.read.threads",
    "socket.request.max.bytes": "listener.max.frame.bytes",
}
"""The tierd setting that has the same meaning as each of these Kafka settings."""

_NONE = "has no equivalent in tierd"
_ADVICE = (
    (r"(advertised\.)?(host\.name|port)", "is replaced by listener.address and listener.advertised, each HOST:PORT"),
    (r"listener\.security\.protocol\.map", "is replaced by listener.security.protocol, which each listener has"),
    (r"listener\.name\..+", "is replaced by the settings in [listeners.NAME]"),
    (r"authorizer\.class\.name", "is replaced by authorizer.enable = true"),
    (r"ssl\.keystore\..+", "is replaced by PEM files: listener.ssl.certificate.location and listener.ssl.key.location"),
    (r"ssl\.truststore\..+", "is replaced by a PEM file: listener.ssl.ca.location"),
    (r"sasl\.jaas\.config", "is replaced by `tierd users add`"),
    (r"sasl\.oauthbearer\.jwks\..+", "is replaced by a local file: listener.sasl.oauthbearer.jwks.location"),
    (r"config\.providers(\..+)?", "is replaced by TIERD_* environment variables"),
    (r"(kafka\.metrics|metrics?)\..+|auto\.include\.jmx\.reporter", "is replaced by /metrics on http.address"),
    (
        r"log\.message\.timestamp\.difference\.max\.ms",
        "is replaced by message.timestamp.before.max.ms and message.timestamp.after.max.ms",
    ),
    (
        r"remote\.log\.(storage|metadata)\..+|rsm\.config\..+|rlmm\.config\..+",
        "is replaced by remote.url and the remote.s3 settings; tierd needs no plugin",
    ),
    (
        r".+\.replication\.factor",
        f"{_NONE}, which stores one replica; to accept topics that request more, set "
        "tierd.accept.any.replication.factor = true",
    ),
    (r"zookeeper\..+|reserved\.broker\.max\.id|password\.encoder\..+", f"{_NONE}, which does not use ZooKeeper"),
    (
        r"(controller|metadata|broker|initial\.broker|control\.plane|controlled\.shutdown)\..+|process\.roles",
        f"{_NONE}, which is a single node without a KRaft controller",
    ),
    (
        r"(replica|replication|num\.replica|follower|leader|(auto|eligible)\.leader)\..+|.*inter\.broker\..+"
        r"|.+\.min\.isr",
        f"{_NONE}, which stores one replica",
    ),
    (
        r"(ssl|sasl|socket|share|delegation\.token|add\.partitions|alter|offsets|transaction|log\.(cleaner|flush|dir))"
        r"\..+|group\.(consumer|coordinator|share|streams|(min|max)\.session)\..+|.+\.(class(\.name)?|threads)"
        r"|.+\.purgatory\..+|remote\.(log\.(index|manager|reader)|fetch|list)\..+|quota\.\w+\.default"
        r"|cordoned\.log\.dirs|delete\.topic\.enable|early\.start\.listeners|(fetch|telemetry)\.max\.bytes"
        r"|log\.message\.(downconversion\.enable|format\.version)|num\.recovery\.threads\.per\.data\.dir"
        r"|max\.(connection\.creation\.rate|connections\.per\.ip\.overrides|request\.partition\.size\.limit)"
        r"|queued\.max\.requests|request\.timeout\.ms|security\.providers",
        _NONE,
    ),
)
"""Patterns for the families of Kafka's other settings, and the advice for each. The first match applies."""


def find_kafka_advice(name: str) -> str | None:
    """Return what to do about a Kafka setting that has no entry in EQUIVALENTS, or None if *name* is not Kafka's."""
    return next((advice for pattern, advice in _ADVICE if re.fullmatch(pattern, name)), None)
