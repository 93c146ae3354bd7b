"""A real Kubernetes API server for the tests, with RBAC and the controllers that list the pods of services.

The tests of a process share the server, and each one has a `Namespace` of its own. No pod runs: a test reports their status.
"""

import json
import secrets
import ssl
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import cache
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import httpx
import pytest
import trustme
import yaml

from casty_trio._base.env import RealEnv
from tests.helpers.etcd import etcd_server, running
from tests.helpers.shared_resources import keep_open, reserve_port

NEEDS_KUBERNETES = [pytest.mark.servers, pytest.mark.xdist_group("kubernetes")]

GROUPS = {
    "endpointslices": "apis/discovery.k8s.io",
    "leases": "apis/coordination.k8s.io",
    "poddisruptionbudgets": "apis/policy",
    "statefulsets": "apis/apps",
    "roles": "apis/rbac.authorization.k8s.io",
    "rolebindings": "apis/rbac.authorization.k8s.io",
}
NUMBERS = count()
MANIFEST = Path(__file__).parents[2] / "deploy" / "kubernetes.yaml"
RESTRICTED = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}


def manifest() -> dict[str, Any]:
    """The objects of the manifest, by their kinds."""
    return {each["kind"]: each for each in yaml.safe_load_all(MANIFEST.read_text())}


class Pod(RealEnv):
    """The environment of a process in a pod."""

    def __init__(self, host: str | None, port: int) -> None:
        super().__init__()
        self.variables = {"KUBERNETES_SERVICE_HOST": host, "KUBERNETES_SERVICE_PORT": str(port)}

    def variable(self, name: str) -> str | None:
        return self.variables.get(name)


class Server(NamedTuple):
    """The port of an API server, the certificate of its authority, and a client with all rights."""

    port: int
    authority: bytes
    admin: httpx.Client


@contextmanager
def api_server(folder: Path) -> Generator[Server]:
    """Start etcd, the API server and the controllers."""
    authority, token, context = trustme.CA(), secrets.token_hex(16), ssl.create_default_context()
    authority.configure_trust(context)
    authority.cert_pem.write_to_path(folder / "ca.crt")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(folder / "server.pem")
    (folder / "users.csv").write_text(f"{token},admin,1,system:masters\n")
    with etcd_server(folder) as etcd:
        port = reserve_port()
        url, headers = f"https://127.0.0.1:{port}", {"Authorization": f"Bearer {token}"}
        options = {
            "etcd-servers": etcd,
            "bind-address": "127.0.0.1",
            "advertise-address": "127.0.0.1",
            "endpoint-reconciler-type": "none",  # it would refuse a loopback address
            "secure-port": port,
            "cert-dir": ".",
            "tls-cert-file": "server.pem",
            "tls-private-key-file": "server.pem",
            "authorization-mode": "RBAC",
            "token-auth-file": "users.csv",
            "service-account-issuer": "test",
            "service-account-key-file": "server.pem",
            "service-account-signing-key-file": "server.pem",
            "service-cluster-ip-range": "10.0.0.0/24",
        }
        with (
            httpx.Client(base_url=url, verify=context, headers=headers, timeout=30.0, trust_env=False) as admin,
            running("kube-apiserver", folder, options, lambda: admin.get("/readyz").is_success),
            running("kube-controller-manager", folder, _controller_options(folder, url, token), lambda: True),
        ):
            admin.post("/api/v1/nodes", json={"metadata": {"name": "machine"}}).raise_for_status()
            yield Server(port, authority.cert_pem.bytes(), admin)


def _controller_options(folder: Path, url: str, token: str) -> dict[str, object]:
    config = {
        "clusters": [{"name": "test", "cluster": {"server": url, "certificate-authority": "ca.crt"}}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (folder / "kubeconfig").write_text(json.dumps(config))
    return {"kubeconfig": "kubeconfig", "controllers": "endpoint,endpointslice", "secure-port": 0, "leader-elect": "false"}


@cache
def shared_server() -> Server:
    """The server for all tests of this process. It stops when the process ends."""
    return keep_open(api_server(Path(keep_open(TemporaryDirectory()))))


def wait_until(condition: Callable[[], object]) -> None:
    """Wait for a controller or a cache of the server."""
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, "Kubernetes has not reacted"
        time.sleep(0.05)


class Namespace:
    """A new namespace with the service account ``shop``. It has the role that the manifest gives it.

    Parameters:
        folder: gets the files of the account.
        labels: those of the namespace.

    Attributes:
        options: the arguments with which a discovery or a lease uses the account.
    """

    def __init__(self, folder: Path, labels: dict[str, str] | None = None) -> None:
        server = shared_server()
        self.name, self.folder, self._admin = f"test-{next(NUMBERS)}", folder, server.admin
        self.options: dict[str, Any] = {"account": str(folder), "env": Pod("127.0.0.1", server.port), "timeout": 30.0}
        self._admin.post("/api/v1/namespaces", json={"metadata": {"name": self.name, "labels": labels}}).raise_for_status()
        for kind in ("ServiceAccount", "Role", "RoleBinding"):
            self.create(manifest()[kind])
        (folder / "namespace").write_text(self.name)
        (folder / "ca.crt").write_bytes(server.authority)
        self.renew_token()
        wait_until(lambda: self._may("list", "discovery.k8s.io", "endpointslices"))

    def _path(self, resource: str) -> str:
        return f"/{GROUPS.get(resource.partition('/')[0], 'api')}/v1/namespaces/{self.name}/{resource}"

    def call(self, method: str, resource: str, body: object = None) -> Any:
        """Call the API as an operator. ``resource`` is a path in the namespace, such as ``leases/billing``."""
        headers = {"Content-Type": "application/merge-patch+json"} if method == "PATCH" else {}
        response = self._admin.request(method, self._path(resource), json=body, headers=headers)
        assert response.is_success, response.text
        return response.json()

    def create(self, body: dict[str, Any]) -> None:
        """Create an object. An unknown field or a warning fails the test."""
        response = self._admin.post(self._path(f"{body['kind'].lower()}s"), json=body, params={"fieldValidation": "Strict"})
        assert response.is_success, response.text
        assert "Warning" not in response.headers, response.headers["Warning"]

    def renew_token(self) -> None:
        """Write a new token, as the kubelet does."""
        token = self.call("POST", "serviceaccounts/shop/token", {"spec": {}})["status"]["token"]
        (self.folder / "token").write_text(token + "\n")

    def allow_leases(self) -> None:
        """Add the rule for leases that the documentation names. The manifest uses no lease, so its role lacks that rule."""
        rule = {"apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": ["get", "create", "update"]}
        self.call("PATCH", "roles/shop", {"rules": [*manifest()["Role"]["rules"], rule]})
        wait_until(lambda: self._may("create", "coordination.k8s.io", "leases"))

    def allow_only(self, group: str, resource: str, verbs: list[str], **more: object) -> None:
        """Replace the rules of the role. Afterwards, the account may not list EndpointSlices."""
        self.call(
            "PATCH", "roles/shop", {"rules": [{"apiGroups": [group], "resources": [resource], "verbs": verbs, **more}]}
        )
        wait_until(lambda: not self._may("list", "discovery.k8s.io", "endpointslices"))

    def _may(self, verb: str, group: str, resource: str) -> bool:
        attributes = {"namespace": self.name, "verb": verb, "group": group, "resource": resource}
        spec = {"user": f"system:serviceaccount:{self.name}:shop", "resourceAttributes": attributes}
        review = self._admin.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", json={"spec": spec})
        return bool(review.json()["status"]["allowed"])
