"""One changed character in a manifest's data key is found and repaired on each kind of bucket."""

from contextlib import closing

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from kit.harnesses import daemon_ops as ops
from kit.harnesses.bucket import in_folder
from kit.servers import azurite
from kit.servers.daemon import running
from tierd.remote.crc import crc32c

pytestmark = pytest.mark.e2e


@pytest.fixture(
    params=[
        "file",
        pytest.param("minio", marks=[pytest.mark.s3, pytest.mark.full]),
        pytest.param("azurite", marks=[pytest.mark.azure, pytest.mark.full]),
    ]
)
def bucket(request, tmp_path):
    """The URL, the environment, the store and the prefix."""
    if request.param == "azurite":
        server = request.getfixturevalue("azurite_server")
        container = server.create_container()
        environment = {"AZURE_STORAGE_CONNECTION_STRING": server.connection_string}
        request.getfixturevalue("monkeypatch").setenv(*next(iter(environment.items())))
        with closing(azurite.open_container(container)) as store:
            yield f"az://{container}/logs/", environment, store, "logs/"
        return
    if request.param == "file":
        found = in_folder(tmp_path / "bucket")
    else:
        found = request.getfixturevalue("minio_bucket").with_prefix(tmp_path.name)
    settings = {"TIERD_" + name.upper().replace(".", "_"): value for name, value in found.settings.items()}
    yield found.url, found.env | settings, found.bucket.store, found.bucket.keys.prefix


def test_damaged_data_key_is_repaired_by_heal_and_before_eviction(tmp_path, bucket):
    url, environment, store, prefix = bucket
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (key_file := tmp_path / "k.pem").write_bytes(pem)
    key_file.chmod(0o600)
    environment |= {"TIERD_REMOTE_ENCRYPTION_KEY_FILES": str(key_file), "TIERD_REMOTE_ENCRYPTION_KEY_ACTIVE": "k"}
    damaged = set()

    def damage_new_manifest():
        (name,) = {info.key for info in store.list(prefix + "t-") if info.key.endswith(".rsm-manifest")} - damaged
        before, marker, after = store.get(name).partition(b'"dataKey":"k:')
        raw = before + marker + after[:9] + (b"B" if after[9:10] == b"A" else b"A") + after[10:]
        store.put(name, raw, crc32c=crc32c(raw))
        damaged.add(name)

    def is_verified():
        return daemon.run_command("verify", "--deep", expect=None).returncode == 0

    with running(tmp_path / "data", url, env=environment) as daemon:
        ops.create(daemon, "t", local_retention_ms="-1")
        sent = ops.fill(daemon, "t", 1)
        ops.copy(daemon, roll=True)
        damage_new_manifest()
        assert daemon.stop() == 0
        assert "cannot be decrypted" in daemon.run_command("verify", expect=1).stdout
        daemon.start()
        daemon.run_command("verify", "--deep", "--heal", expect=None)
        ops.until("the repair by --heal", is_verified)

        damage_new_manifest()
        daemon.run_command("evict", expect=None)
        ops.until("the repair before the eviction", is_verified)
        ops.evict(daemon)
        assert daemon.partition("t")["local_start"] == len(sent)
        ops.read_back(daemon, "t", sent)
