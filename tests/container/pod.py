"""Runs the container of the Kubernetes example as a kubelet would: with its environment, volumes and probes.

A pod has its own host name and process ids, which needs root. It shares the host's network, so it listens on loopback.
"""

import json
import os
import re
import resource
import signal
import stat
import subprocess
import sys
import urllib.request
from contextlib import contextmanager
from pathlib import Path

import yaml

from container.image import DOCKERFILE, IMAGE
from kit.harnesses.daemon_ops import until
from kit.paths import REPOSITORY
from kit.ports import free_ports
from kit.servers.daemon import LEAN, StartupFailed, run_tierd
from kit.servers.debian import output_of

ACCOUNT, SERVICE, STATEFUL_SET = yaml.safe_load_all((REPOSITORY / "kubernetes" / "mirror.yaml").read_text())
POD = STATEFUL_SET["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]
MOUNTS = {mount["name"]: mount["mountPath"] for mount in CONTAINER["volumeMounts"]}
ENVIRONMENT = dict(re.findall(r"\b(TIERD_\w+)=(\S+)", DOCKERFILE)) | {v["name"]: v["value"] for v in CONTAINER["env"]}
_SERVICE_LINKS = {"TIERD_PORT": "tcp://127.0.0.1:1", "TIERD_SERVICE_HOST": "127.0.0.1", "TIERD_SERVICE_PORT": "1"}
_NEW_PID_NAMESPACE = ("unshare", "--pid", "--fork", "--kill-child")


def apply_fs_group(volume):
    """Give every file to the pod's group, as the kubelet does when it mounts a volume."""
    for path in (volume, *volume.rglob("*")):
        os.chown(path, -1, POD["securityContext"]["fsGroup"])
        path.chmod(path.stat().st_mode | (stat.S_ISGID | 0o770 if path.is_dir() else 0o660))


def list_children(pid):
    return [int(child) for file in Path(f"/proc/{pid}/task").glob("*/children") for child in file.read_text().split()]


class Pod:
    """Runs the checkout in place of the image. Each volume is the directory of its name in *folder*."""

    def __init__(self, folder, *, bootstrap, bucket, endpoint, **added):
        self.folder = folder
        self.http = f"127.0.0.1:{free_ports(1)[0]}"
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.env = ENVIRONMENT | _SERVICE_LINKS | bucket.env | {"AWS_ENDPOINT_URL": endpoint}
        self.env |= {"AWS_EC2_METADATA_DISABLED": "true", "TIERD_REMOTE_URL": bucket.url}
        self.env |= {"TIERD_HTTP_ADDRESS": self.http, "TIERD_LISTENER_ADDRESS": self.address}
        self.env |= {"TIERD_MIRROR_BOOTSTRAP": bootstrap, **added}
        self._log = folder / "pod.log"
        (folder / "tmp").mkdir()
        (folder / "tmp").chmod(0o777)
        (folder / "kafka" / "..version").mkdir(parents=True)
        (folder / "kafka" / "..version" / "client.properties").touch()
        (folder / "kafka" / "..data").symlink_to("..version")
        (folder / "kafka" / "client.properties").symlink_to("..data/client.properties")

    @contextmanager
    def run(self, name="tierd-0"):
        """Wait for the startup probe, and kill the pod at the end. Raise StartupFailed if it exits before."""
        apply_fs_group(self.folder / "data")
        with self._log.open("w") as log:
            self._process = subprocess.Popen(self._command(name), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            until("the startup probe succeeds", self._has_started, timeout_s=120)
            yield
        finally:
            if self._process.poll() is None:
                os.kill(self.init_pid, signal.SIGKILL)
            self._process.wait(60)

    def _has_started(self):
        if self._process.poll() is not None:
            raise StartupFailed(self._process.returncode, self._log.read_text())
        try:
            return self.probe("startupProbe")
        except urllib.error.URLError as error:
            if not isinstance(error.reason, ConnectionRefusedError):
                raise
            return None

    def probe(self, kind="livenessProbe"):
        """Return the body of the response. Raise if the probe fails."""
        headers = {"Host": "pod.invalid:9644", "User-Agent": "kube-probe/1.34"}
        request = urllib.request.Request(f"http://{self.http}{CONTAINER[kind]['httpGet']['path']}", headers=headers)
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.load(response)

    @property
    def init_pid(self):
        """The host's id of the pod's PID 1."""
        pid = self._process.pid
        while not re.search(r"^NSpid:.*\d\t1$", Path(f"/proc/{pid}/status").read_text(), re.MULTILINE):
            (pid,) = list_children(pid)
        return pid

    def stop(self):
        """Return the exit code after SIGTERM."""
        os.kill(self.init_pid, signal.SIGTERM)
        return self._process.wait(POD["terminationGracePeriodSeconds"])

    def exec(self, *words):
        """Return the output of `kubectl exec POD -- tierd WORDS`."""
        done = run_tierd(*words, env=self._host_environment(), timeout_s=120)
        assert done.returncode == 0, done
        return done.stdout

    def _host_environment(self):
        env = dict(self.env)
        for volume, path in MOUNTS.items():
            env |= {k: v.replace(path, str(self.folder / volume)) for k, v in self.env.items() if v.startswith(path)}
        return env

    def _command(self, name):
        env = [f"{key}={value}" for key, value in (self._host_environment() | {"PYTHONPATH": LEAN}).items()]
        script = 'hostname "$0" && { [ ! -e /etc/machine-id ] || mount --bind /dev/null /etc/machine-id; } && exec "$@"'
        tierd = ["env", "-i", *env, sys.executable, "-m", "tierd", *CONTAINER["args"]]
        return [*_NEW_PID_NAMESPACE, "--uts", "--mount", "sh", "-c", script, name, *tierd]


class ImagePod(Pod):
    """Runs a new container of the image each time. *buildah* is the result of `build_image`."""

    def __init__(self, folder, buildah, **how):
        super().__init__(folder, **how)
        self._buildah = buildah
        self._config = json.loads(output_of(*buildah, "inspect", "--type", "image", IMAGE))["OCIv1"]["config"]

    def run_program(self, *words):
        """Return the output of a program in the last container."""
        return output_of(*self._run_command(), *words)

    def exec(self, *words):
        return self.run_program("tierd", *words)

    def _run_command(self, *options):
        volumes = [f"--volume={self.folder / volume}:{path}" for volume, path in MOUNTS.items()]
        env = [f"--env={key}={value}" for key, value in self.env.items()]
        return [*self._buildah, "run", "--isolation", "chroot", *volumes, *env, *options, *self._container, "--"]

    def _command(self, name):
        """With chroot isolation, buildah creates no PID namespace. Create one, and then become the image's user."""
        open_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]  # buildah's default is 1,024
        created = output_of(*self._buildah, "from", "--pull-never", f"--ulimit=nofile={open_files}", IMAGE).strip()
        self._container = ["--hostname", name, created]
        uid, gid = self._config["User"].split(":")
        home = f"--env=HOME={MOUNTS['data']}"
        as_root = self._run_command("--user", "0", "--cap-add", "CAP_SYS_ADMIN", home)
        as_user = ["setpriv", "--reuid", uid, "--regid", gid, "--clear-groups", "--no-new-privs", "--inh-caps=-all"]
        return [*as_root, *_NEW_PID_NAMESPACE, *as_user, *self._config["Entrypoint"], *CONTAINER["args"]]
