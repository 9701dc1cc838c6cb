"""A large WAL object on real servers, written by a clean shutdown."""

from dataclasses import replace
from random import Random

import pytest

from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_s3
from kit.harnesses.cli import tierd
from kit.servers.daemon import Daemon
from tierd.reader.wal.tail import read_wal_tail

pytestmark = [pytest.mark.e2e, pytest.mark.s3]


def test_shutdown_writes_a_compressed_and_encrypted_multipart_object(tmp_path, capsys, minio_server, start):
    bucket, key_file, config = in_s3(minio_server, "wal-upload"), tmp_path / "key1.pem", tmp_path / "tierd.toml"
    tierd(capsys, "keys", "add", str(key_file))
    config.write_text(
        '[remote]\nwal.interval.ms = "1h"\ncompression = "zstd"\npart.bytes = "5MiB"\n'
        f'[remote.encryption]\nkey.active = "key1"\nkey.files = ["{key_file}"]\n'
    )
    options = ["-c", str(config), *bucket.set_args]
    daemon = start(Daemon(tmp_path / "data", bucket.url, extra=options, env=bucket.env))
    daemon_ops.create(daemon, "orders")
    values = [bytes(100_000)] * 40 + [Random(seed).randbytes(100_000) for seed in range(80)]
    sent = [replace(one, value=value) for one, value in zip(traffic.stream("orders", 0, 120, 1), values, strict=True)]
    traffic.produce_confluent(daemon.address, "orders", sent)
    assert daemon.stop() == 0

    tail = read_wal_tail(bucket.bucket, ())
    info = tail.objects[tail.record.last]
    assert info.etag.strip('"').endswith("-2")
    assert 8_000_000 < info.size < 8_100_000
    assert values[-1][:100] not in bucket.bucket.store.get(info.key)
    target = tmp_path / "restored"
    with pytest.MonkeyPatch.context() as patch:
        for name, value in bucket.env.items():
            patch.setenv(name, value)
        ended = tierd(capsys, "restore", "--remote", bucket.url, "--to", str(target), *options)
    assert ended.code == 0, ended
    restored, original = (sorted(folder.glob("orders-0/*.log")) for folder in (target, daemon.data))
    assert b"".join(path.read_bytes() for path in restored) == original[0].read_bytes()
