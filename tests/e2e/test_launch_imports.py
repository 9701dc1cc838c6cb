"""Which modules each launch imports. Imports take most of a launch, whose time `bench.traffic` measures."""

import os
import re
import subprocess
import sys

import pytest
from confluent_kafka import Producer

from kit.servers.daemon import LEAN, run_tierd, running

pytestmark = pytest.mark.e2e

LOG_IMPORTS = {"PYTHONPROFILEIMPORTTIME": "1"}
UNUSED_LIBRARIES = {"aiohttp", "azure", "cryptography", "jwt", "prometheus_client", "pyarrow", "rich"}
SERVER_CODE = {"asyncio", "confluent_kafka", "kio", "tierd.broker", "tierd.tiering"}
BUCKET_CODE = {"botocore", "tierd.reader", "tierd.remote.format.segment.manifest"}


def list_imports(stderr: str) -> set[str]:
    modules = set(re.findall(r"^import time:.*\| +(\S+)$", stderr, re.MULTILINE))
    assert "tierd" in modules, stderr
    return modules


@pytest.mark.s3
def test_mirror_and_commands_import_only_what_they_use(tmp_path, minio_bucket):
    bucket = minio_bucket.with_prefix("launch-imports")
    env = bucket.env | LOG_IMPORTS
    settings = bucket.set_args
    with running(tmp_path / "source") as source:
        source.run_command("topics", "create", "orders")
        producer = Producer({"bootstrap.servers": source.address})
        producer.produce("orders", b"first")
        assert producer.flush(60) == 0
        options = ("--mode", "mirror", "--bootstrap", source.address, *settings)
        with running(tmp_path / "mirror", bucket.url, *options, env=env) as mirror:
            assert len(mirror.tierer_pids()) == 1
            for words in (("copy", "--wait", "--roll"), ("status",)):
                modules = list_imports(mirror.run_command(*words).stderr)
                assert modules & (UNUSED_LIBRARIES | SERVER_CODE | BUCKET_CODE) == set(), words
    both_processes = list_imports(mirror.log.read_text())
    assert both_processes & {*UNUSED_LIBRARIES, "tierd.watch.pins", "tierd.watch.cluster"} == set()

    listed = run_tierd("ls", bucket.url, *settings, env=env, timeout_s=120)
    assert "orders" in listed.stdout
    readers = {"tierd.query.records.reader", "tierd.query.records.batch_builder", "tierd.recovery"}
    assert list_imports(listed.stderr) & (UNUSED_LIBRARIES | SERVER_CODE | readers) == set()


@pytest.mark.parametrize(
    ("module", "unused"),
    [
        ("tierd.cli.commands.serve", {"tierd.broker", *BUCKET_CODE}),  # the tierer's launch waits for it
        (
            "tierd.daemon.run",
            {"botocore", "tierd.tiering.upload.scheduler", "tierd.reader.inventory.bucket_inventory"},
        ),
        ("tierd.cli.commands.cat", SERVER_CODE),
        ("tierd.cli.commands.replay.command", {"tierd.broker.broker", "tierd.tiering.engine"}),
    ],
)
def test_module_does_not_import_unused_code(module, unused):
    command = [sys.executable, "-X", "importtime", "-c", f"import {module}"]
    done = subprocess.run(
        command, capture_output=True, text=True, check=True, env=os.environ | {"PYTHONPATH": str(LEAN)}
    )
    assert list_imports(done.stderr) & (UNUSED_LIBRARIES | unused) == set()
