"""The Kubernetes example and the Dockerfile fit tierd. No image is built here."""

import json
import os
import re
import subprocess
import sys
import tomllib

import pytest
import yaml

from container.image import DOCKERFILE
from container.pod import ACCOUNT, CONTAINER, ENVIRONMENT, POD, SERVICE, STATEFUL_SET, Pod
from kit.fault_injection import mounts
from kit.fault_injection.tcp_proxy import tcp_proxy_to
from kit.harnesses import daemon_ops
from kit.harnesses.daemon_ops import until
from kit.paths import REPOSITORY
from kit.servers.daemon import StartupFailed, running
from tierd.base.retry import GRACE_MS
from tierd.config.command_line import CommandLineOptions
from tierd.config.serving import load_for_serving
from tierd.native import DISABLING_VARIABLE


def test_probes_reach_the_http_port_and_records_are_not_exposed():
    report = load_for_serving(CommandLineOptions(environment=ENVIRONMENT))
    settings = report.require_settings()
    assert report.warnings == ()
    assert len(report.sources) == len(ENVIRONMENT)
    assert (settings.endpoints, settings.refusals, settings.listener.allow_anonymous) == ({}, (), False)
    assert settings.http.address.is_wildcard
    ports = {port["name"]: port["containerPort"] for port in CONTAINER["ports"]}
    probed = {ports[CONTAINER[kind]["httpGet"]["port"]] for kind in ("startupProbe", "livenessProbe")}
    assert probed == {port["port"] for port in SERVICE["spec"]["ports"]} == {settings.http.address.port}
    assert STATEFUL_SET["spec"]["serviceName"] == SERVICE["metadata"]["name"]
    assert SERVICE["metadata"]["labels"] == SERVICE["spec"]["selector"]


def test_pod_compresses_has_a_wal_and_needs_no_static_keys():
    remote = load_for_serving(CommandLineOptions(environment=ENVIRONMENT)).require_settings().remote
    assert (remote.compression, remote.wal_interval_ms) == ("zstd", 5_000)
    assert POD["serviceAccountName"] == ACCOUNT["metadata"]["name"]
    assert all(source["secretRef"]["optional"] for source in CONTAINER["envFrom"])


def test_variables_of_the_manual_open_the_listener():
    block = re.search(r"```yaml\n(.*?)```", (REPOSITORY / "docs/setup/service.md").read_text(), re.DOTALL)[1]
    added = {variable["name"]: variable["value"] for variable in yaml.safe_load(block)}
    listener = load_for_serving(CommandLineOptions(environment=ENVIRONMENT | added)).require_settings().listener
    assert listener.address.is_wildcard
    assert listener.advertised.host.startswith(f"{STATEFUL_SET['metadata']['name']}-0.{SERVICE['metadata']['name']}.")


def test_pod_has_the_group_of_the_image_and_the_stop_timeout_of_the_systemd_unit():
    assert re.search(rf"^USER \d+:{POD['securityContext']['fsGroup']}$", DOCKERFILE, re.MULTILINE)
    unit = (REPOSITORY / "systemd" / "tierd.service").read_text()
    assert f"TimeoutStopSec={POD['terminationGracePeriodSeconds']}\n" in unit


def test_image_has_every_extra_that_is_not_for_tests():
    extras = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert set(re.search(r"/src\[(.*)\]", DOCKERFILE)[1].split(",")) == extras.keys() - {"moto", "test", "dev"}


def test_build_fails_without_the_c_module():
    module = re.search(r"^RUN python -m (tierd\S*)$", DOCKERFILE, re.MULTILINE)[1]
    env = os.environ | {DISABLING_VARIABLE: "1"}
    done = subprocess.run([sys.executable, "-m", module], env=env, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (1, f"{DISABLING_VARIABLE} is set\n")


def wait_for_reasons(pod, *texts):
    """Every probe until then must succeed. An unreachable source is reported only after the grace period."""

    def has_reasons():
        return all(text in str(pod.probe()["reasons"]) for text in texts)

    until(f"/health reports {texts}", has_reasons, timeout_s=GRACE_MS / 1000 + 60)


@pytest.mark.s3
@pytest.mark.e2e
@pytest.mark.full
def test_probes_succeed_during_faults_and_only_a_pod_of_the_same_name_continues(tmp_path, minio_server, minio_bucket):
    bucket = minio_bucket.with_prefix("pod")
    with (
        mounts.ext4(tmp_path / "data") as volume,
        tcp_proxy_to(minio_server.endpoint) as link,
        running(tmp_path / "source") as source,
    ):
        settings = {"TIERD_DISK_RESERVE_BYTES": "8MiB", "TIERD_MIRROR_REFRESH_INTERVAL_MS": "200"}
        pod = Pod(tmp_path, bootstrap=source.address, bucket=bucket, endpoint=link.endpoint, **settings)
        faults = (f"cannot reach {link.endpoint}", "is full", "source cluster")
        daemon_ops.create(source, "t")
        sent = daemon_ops.fill(source, "t", 1)
        with pod.run():
            pod.exec("copy", "--wait", "--roll")
            assert pod.probe()["status"] == "ok"
            link.cut()
            filler = mounts.fill(volume.path)
            sent += daemon_ops.fill(source, "t", 1, start=len(sent))
            source.kill()
            wait_for_reasons(pod, *faults)

        volume.unmount()
        with mounts.ext4(tmp_path / "other"):  # takes the device number
            volume.mount()
        with pod.run():
            wait_for_reasons(pod, *faults)
            link.restore()
            filler.unlink()
            source.start()
            until("the pod is healthy", lambda: pod.probe()["status"] == "ok")
            pod.exec("copy", "--wait", "--roll")
            status = json.loads(pod.exec("status", "--json"))
            assert (status["claim"], status["partitions"][0]["copied_to"]) == ("held", len(sent))
            assert pod.stop() == 0

        with pytest.raises(StartupFailed, match=r"^exit 4\n(?s:.*)is claimed by .* host tierd-0"), pod.run("tierd-1"):
            pass
