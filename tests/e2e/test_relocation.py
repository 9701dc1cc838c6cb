"""A daemon follows its archive to a complete copy, and its commands find the S3 server through the state directory."""

import json
import os
import shutil

import pytest

from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_s3
from kit.harnesses.cli import tierd
from kit.servers.daemon import running
from kit.servers.minio import S3Server

pytestmark = pytest.mark.e2e


def archive_records(daemon):
    sent = list(traffic.stream("orders", 0, 10, 100))
    traffic.produce_confluent(daemon.address, "orders", sent)
    daemon_ops.copy(daemon, roll=True)
    daemon_ops.evict(daemon)
    return sent


def test_relocate_from_a_directory_to_s3(tmp_path, capsys, moto_endpoint, monkeypatch):
    old, password = tmp_path / "old", tmp_path / "password"
    new = in_s3(S3Server(moto_endpoint, tmp_path, os.getpid()), "relocated")
    for name, value in new.env.items():
        monkeypatch.setenv(name, value)
    password.write_text("a password\n")

    def relocate(*words):
        return tierd(capsys, "relocate", *daemon.location_args, *words)

    with running(tmp_path / "data", f"file:{old}") as daemon:
        sent = archive_records(daemon)
        assert tierd(capsys, "users", "add", "alice", "--password-file", password, *daemon.location_args).code == 0
        assert "stop it first" in relocate("--remote", new.url, *new.set_args).err
        daemon.stop()

        assert relocate("--remote", new.url, *new.set_args).code == 4, "an empty bucket"
        for number, pattern in enumerate(("*/0/*.log", "*/0/*.rsm-manifest", "tierd/*/*/0.json", "tierd/[to]*/*.json")):
            for path in old.glob(pattern):
                partial = shutil.copytree(old, tmp_path / f"partial-{number}-{path.name}")
                (partial / path.relative_to(old)).unlink()
                refused = relocate("--remote", f"file:{partial}", "--json")
                assert (refused.code, json.loads(refused.out)["problem_count"]) == (1, 1), path
        assert len(list(tmp_path.glob("partial-*"))) == 5

        new.mirror(old)
        daemon.remote = new.url
        assert "tierd relocate" in daemon_ops.expect_startup_refused(daemon)
        with new.assert_unchanged():
            moved = relocate("--remote", new.url, *new.set_args, "--json")
        assert (moved.code, json.loads(moved.out)["segments"]) == (0, 1), moved
        shutil.rmtree(old)

        daemon.start()  # from here on, only the state directory knows the endpoint
        daemon_ops.read_back(daemon, "orders", sent)
        assert "alice" in tierd(capsys, "users", "list", *daemon.location_args).out
        assert tierd(capsys, "config", "reload", *daemon.location_args, "--json").out.strip() == "[]"
        daemon_ops.copy(daemon)
        daemon.stop()
        assert tierd(capsys, "rebuild", *daemon.location_args).code == 0
        assert tierd(capsys, "verify", "--deep", *daemon.location_args).code == 0
        assert relocate("--remote", f"{new.url}empty/").code == 4, "the stored endpoint is reached"


def test_mistyped_bucket_name_is_shown_and_can_be_corrected(tmp_path, capsys, moto_endpoint):
    bucket = in_s3(S3Server(moto_endpoint, tmp_path, os.getpid()), "corrected")
    sets = (*bucket.set_args, "--set", "http.address=127.0.0.1:0")
    with running(tmp_path / "data", "s3://corected/tier/", *sets, env=bucket.env) as daemon:
        sent = list(traffic.stream("orders", 0, 10, 100))
        traffic.produce_confluent(daemon.address, "orders", sent)
        for command in (("status",), ("why", "orders-0"), ("copy", "--wait")):
            ended = tierd(capsys, *command, *daemon.location_args)
            assert "the bucket does not exist" in ended.out + ended.err
        assert "the bucket does not exist" in daemon_ops.http(daemon, "/health")
        daemon.stop()

        daemon.remote = bucket.url
        daemon.start()
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        daemon_ops.read_back(daemon, "orders", sent)
