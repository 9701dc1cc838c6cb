"""A real Kubernetes control plane on loopback accepts the example. It has no node, so the pod is never started."""

import json
import secrets
import shutil
import ssl
import subprocess
import urllib.error
import urllib.request
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from container.pod import ACCOUNT, SERVICE, STATEFUL_SET
from kit.harnesses.daemon_ops import until
from kit.ports import free_ports

pytestmark = pytest.mark.programs

CACHE = Path.home() / ".cache" / "tierd-tests"
CORE, APPS = "/api/v1/namespaces/archive", "/apis/apps/v1/namespaces/archive"
RESTRICTED = {f"pod-security.kubernetes.io/{action}": "restricted" for action in ("enforce", "warn")}
START_S = 120


@dataclass(frozen=True)
class ApiServer:
    url: str
    token: str
    certificate: Path

    def request(self, path, document=None):
        """Return the status code, the warnings and the body of the response. An unknown field is an error."""
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        body, query = (None, "") if document is None else (json.dumps(document).encode(), "?fieldValidation=Strict")
        request = urllib.request.Request(f"{self.url}{path}{query}", body, headers)
        context = ssl.create_default_context(cafile=self.certificate)
        try:
            response = urllib.request.urlopen(request, context=context, timeout=60)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.headers.get_all("Warning", []), response.read().decode()

    def exists(self, path):
        with suppress(OSError):
            return self.request(path)[0] == 200
        return False


@contextmanager
def running(folder, program, *options):
    path = next(CACHE.glob(f"*/bin/{program}"), None) or shutil.which(program)
    if path is None:
        pytest.skip(f"needs {program}")
    with (folder / f"{program}.log").open("w") as log:
        process = subprocess.Popen([path, *options], cwd=folder, stdout=log, stderr=log)
    try:
        yield
    finally:
        process.kill()
        process.wait()


@pytest.fixture
def api(tmp_path):
    etcd, peers, port = free_ports(3)
    api = ApiServer(f"https://127.0.0.1:{port}", secrets.token_hex(), tmp_path / "apiserver.crt")
    key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    (tmp_path / "accounts.key").write_bytes(key)
    (tmp_path / "tokens.csv").write_text(f"{api.token},admin,1,system:masters\n")
    kubeconfig = {
        "clusters": [{"name": "test", "cluster": {"server": api.url, "certificate-authority": str(api.certificate)}}],
        "users": [{"name": "admin", "user": {"token": api.token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    (tmp_path / "kubeconfig").write_text(json.dumps(kubeconfig))
    etcd_options = (
        f"--listen-client-urls=http://127.0.0.1:{etcd}",
        f"--advertise-client-urls=http://127.0.0.1:{etcd}",
        f"--listen-peer-urls=http://127.0.0.1:{peers}",
    )
    server_options = (
        f"--etcd-servers=http://127.0.0.1:{etcd}",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",  # the default one refuses a loopback address
        f"--secure-port={port}",
        "--cert-dir=.",
        "--token-auth-file=tokens.csv",
        f"--service-account-issuer={api.url}",
        "--service-account-key-file=accounts.key",
        "--service-account-signing-key-file=accounts.key",
    )
    controller_options = ("--kubeconfig=kubeconfig", "--controllers=statefulset", "--secure-port=0")
    with ExitStack() as stack:
        stack.enter_context(running(tmp_path, "etcd", *etcd_options))
        stack.enter_context(running(tmp_path, "kube-apiserver", *server_options))
        until("the API server is ready", lambda: api.exists("/readyz"), timeout_s=START_S)
        stack.enter_context(running(tmp_path, "kube-controller-manager", *controller_options))
        yield api


def test_example_and_its_pod_are_admitted_under_the_restricted_level(api):
    assert api.request("/api/v1/namespaces", {"metadata": {"name": "archive", "labels": RESTRICTED}})[0] == 201
    objects = {f"{CORE}/serviceaccounts": ACCOUNT, f"{CORE}/services": SERVICE, f"{APPS}/statefulsets": STATEFUL_SET}
    for path, document in objects.items():
        code, warnings, body = api.request(path, document)
        assert (code, warnings) == (201, []), body
    until("the controller creates the pod", lambda: api.exists(f"{CORE}/pods/tierd-0"), timeout_s=START_S)
    assert api.exists(f"{CORE}/persistentvolumeclaims/data-tierd-0")

    unrestricted = json.loads(api.request(f"{CORE}/pods/tierd-0")[2])["spec"]
    del unrestricted["containers"][0]["securityContext"]["capabilities"]
    code, _, body = api.request(f"{CORE}/pods", {"metadata": {"name": "other"}, "spec": unrestricted})
    assert (code, "violates PodSecurity" in body) == (403, True), body
