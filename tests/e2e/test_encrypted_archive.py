"""With a compressed and encrypted bucket, keys can be rotated, all offsets stay readable, and no secret is printed."""

from pathlib import Path

import pytest

from kit.clients import traffic
from kit.harnesses import bucket
from kit.harnesses.bucket import BucketFixture
from kit.harnesses.daemon_ops import copy, evict, read_back
from kit.servers.daemon import Daemon
from tierd.cli.common.control_client import send_request
from tierd.cli.main import run

pytestmark = pytest.mark.e2e

RECORDS = 3000


@pytest.fixture(params=[pytest.param("file", marks=pytest.mark.full), pytest.param("s3", marks=pytest.mark.s3)])
def remote_bucket(request: pytest.FixtureRequest, tmp_path: Path) -> BucketFixture:
    if request.param == "file":
        return bucket.in_folder(tmp_path / "bucket")
    return bucket.in_s3(request.getfixturevalue("weed_server"), "encrypted")


def settings(file: Path, remote_bucket: BucketFixture, keys: list[Path], active: Path) -> None:
    files = ", ".join(f'"{key_file}"' for key_file in keys)
    file.write_text(
        f'[remote]\nurl = "{remote_bucket.url}"\ncompression = "zstd"\nchunk.bytes = "64KiB"\n[remote.encryption]\n'
        f'key.active = "{active.stem}"\nkey.files = [{files}]\n[defaults]\nsegment.bytes = "1MiB"\n'
    )


def test_offsets_stay_readable_across_a_key_rotation(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], remote_bucket: BucketFixture
) -> None:
    old, new, toml = tmp_path / "old.pem", tmp_path / "new.pem", tmp_path / "tierd.toml"
    for file in (old, new):
        assert run(["keys", "add", str(file)]) == 0
    sent = list(traffic.stream("whole", 0, RECORDS, 1000))
    settings(toml, remote_bucket, [old], old)
    sets = [word for key, value in remote_bucket.settings.items() for word in ("--set", f"{key}={value}")]
    daemon = Daemon(tmp_path / "data", extra=("-c", str(toml), *sets), env=remote_bucket.env)
    try:
        daemon.start()
        traffic.produce_confluent(daemon.address, "whole", sent)
        copy(daemon, roll=True)
        evict(daemon)
        assert daemon.partition("whole")["local_start"] == RECORDS
        read_back(daemon, "whole", sent)
        objects = [remote_bucket.bucket.store.get(key) for key in remote_bucket.objects() if key.endswith(".log")]
        assert sum(map(len, objects)) < RECORDS * 500
        assert not any(sent[RECORDS // 2].value[:32] in raw for raw in objects)
        assert daemon.stop() == 0

        settings(toml, remote_bucket, [old, new], new)
        daemon.start()
        dry = send_request(daemon.control, "rotate keys", dry_run=True)
        done = send_request(daemon.control, "rotate keys")
        assert (dry.exit, done.exit) == (0, 0)
        assert done.result["segments"] == dry.result["segments"] == len(objects)
        assert [(row["id"], row["active"], row["segments"]) for row in send_request(daemon.control, "keys").result] == [
            ("new", True, len(objects)),
            ("old", False, 0),
        ]
        assert daemon.stop() == 0

        settings(toml, remote_bucket, [new], new)
        daemon.start()
        read_back(daemon, "whole", sent)
        assert daemon.stop() == 0
    finally:
        daemon.kill()
    assert run(["config", "show", "--effective", "--data", str(tmp_path / "data"), "-c", str(toml)]) == 0
    shown = capsys.readouterr()
    output = daemon.log.read_text() + shown.out + shown.err
    secrets = [line for file in (old, new) for line in file.read_text().splitlines() if "-----" not in line]
    assert not [line for line in secrets if line in output]
