"""The configuration file of each mode, and the creation of an installation with it."""

from compat.installation import (
    WRITTEN_AT,
    Installation,
)

COMMON = """\
state = "state"
http.address = "127.0.0.1:0"
offsets.topic.num.partitions = 1
offsets.retention.minutes = 100000000
transaction.state.log.num.partitions = 1
tierd.disk.reserve.bytes = 0
remote.url = "file:bucket"
remote.head.interval.ms = "100ms"
remote.groups.interval.ms = "100ms"
remote.refresh.interval.ms = "100ms"
remote.encryption.key.files = ["keys/key1.pem"]
"""
OWN = f"""{COMMON}\
data = "data"
authorizer.enable = true
super.users = "User:ANONYMOUS"
listeners.SASL.address = "127.0.0.1:1"
listeners.SASL.security.protocol = "SASL_PLAINTEXT"
listeners.SASL.sasl.enabled.mechanisms = ["SCRAM-SHA-256"]

[defaults]
"local.retention.ms" = -1
"tierd.archive.max.age.ms" = -1
"tierd.delete.delay.ms" = 0
"segment.ms" = "36500d"
"""
WATCH = f"""{COMMON}\
mode = "watch"
watch.kafka.config = "kafka/server.properties"
watch.rescan.interval.ms = "200ms"
"""
MIRROR = f"""{COMMON}\
mode = "mirror"
data = "data"
mirror.bootstrap = "127.0.0.1:1"
"""
TRANSFORMED = ("remote.compression=zstd", "remote.encryption.key.active=key1")


def install(mode, checkout, config):
    root = WRITTEN_AT / mode
    (root / "keys").mkdir(parents=True)
    (root / "bucket").mkdir()
    (root / "tierd.toml").write_text(config)
    installation = Installation(root, checkout)
    assert installation.run("keys", "add", root / "keys" / "key1.pem").code == 0
    return installation
