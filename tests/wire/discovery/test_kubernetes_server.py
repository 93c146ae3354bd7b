"""Discovery of the pods of a service with a real Kubernetes API server and its controllers; on Trio and asyncio."""

from pathlib import Path
from typing import Any

import pytest
import sniffio

from casty_trio import discovery
from casty_trio._base.errors import DiscoveryError
from tests.helpers.kubernetes import NEEDS_KUBERNETES, Namespace, manifest, wait_until

pytestmark = NEEDS_KUBERNETES

each_resource = pytest.mark.parametrize("resource", ["endpointslices", "endpoints"])
CASTY = {"name": "casty", "port": 25_520}


@pytest.fixture
def namespace(tmp_path: Path) -> Namespace:
    return Namespace(tmp_path)


async def find(namespace: Namespace, /, **arguments: Any) -> list[str]:
    """Look up the service ``shop``. The manifest's role may list EndpointSlices, so Endpoints need another one."""
    if arguments.get("resource") == "endpoints":
        namespace.allow_only("", "endpoints", ["get"])
    return [f"{host}:{port}" for host, port in await discovery.Kubernetes("shop", **namespace.options, **arguments)()]


def create_service(namespace: Namespace, *names: str) -> None:
    """Create a service whose ports refer to the ports of its pods by name."""
    ports = [{"name": name, "port": number, "targetPort": name} for number, name in enumerate(names, 1)]
    spec = {"clusterIP": "None", "selector": {"app": "shop"}, "ports": ports}
    namespace.call("POST", "services", {"metadata": {"name": "shop"}, "spec": spec})


def start_pod(namespace: Namespace, number: int, *, ready: bool = True, **ports: int) -> None:
    """Create a pod with the address 10.1.0.<number>, and wait until the controllers have listed it."""
    name, address = f"shop-{number}", f"10.1.0.{number}"
    container = {"name": "shop", "image": "shop", "ports": [{"name": n, "containerPort": p} for n, p in ports.items()]}
    spec = {"containers": [container], "serviceAccountName": "shop", "nodeName": "machine"}
    namespace.call("POST", "pods", {"metadata": {"name": name, "labels": {"app": "shop"}}, "spec": spec})
    conditions = [{"type": "Ready", "status": str(ready)}]
    status = {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "conditions": conditions}
    namespace.call("PATCH", f"pods/{name}/status", {"status": status})
    wait_until(lambda: address in str(namespace.call("GET", "endpointslices")))
    wait_until(lambda: not ports or address in str(namespace.call("GET", "endpoints")))


def create_slice(namespace: Namespace, ports: object, endpoints: object) -> None:
    """Create a slice by hand, as operators and service meshes do."""
    metadata = {"generateName": "shop-", "labels": {"kubernetes.io/service-name": "shop"}}
    body = {"metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints}
    namespace.call("POST", "endpointslices", body)


@pytest.mark.anyio
async def test_manifest_lets_nodes_find_each_other_before_they_are_ready(loop_name: str, namespace: Namespace) -> None:
    assert sniffio.current_async_library() == loop_name
    namespace.create(manifest()["Service"])
    assert await find(namespace) == []
    for number in (2, 1):
        start_pod(namespace, number, ready=False, casty=25_520, http=8558)
    assert await find(namespace) == ["10.1.0.1:25520", "10.1.0.2:25520"]


@each_resource
async def test_terminating_pods_are_left_out_and_by_default_those_that_are_not_ready(
    namespace: Namespace, resource: str
) -> None:
    create_service(namespace, "casty")
    start_pod(namespace, 1, casty=7)
    start_pod(namespace, 2, ready=False, casty=7)
    start_pod(namespace, 3, casty=7)
    namespace.call("DELETE", "pods/shop-3")
    wait_until(lambda: "'terminating': True" in str(namespace.call("GET", "endpointslices")))
    wait_until(lambda: "10.1.0.3" not in str(namespace.call("GET", "endpoints")))
    assert await find(namespace, resource=resource) == ["10.1.0.1:7"]
    assert await find(namespace, resource=resource, ready_only=False) == ["10.1.0.1:7", "10.1.0.2:7"]
    assert await find(namespace, resource=resource, port=9) == ["10.1.0.1:9"]


@each_resource
async def test_pods_without_the_port_are_left_out(namespace: Namespace, resource: str) -> None:
    create_service(namespace, "http", "casty")
    start_pod(namespace, 1, http=80, casty=7)
    start_pod(namespace, 2, http=80)
    start_pod(namespace, 3)
    start_pod(namespace, 4, casty=8)
    assert await find(namespace, resource=resource, port_name="casty") == ["10.1.0.1:7", "10.1.0.4:8"]
    assert await find(namespace, resource=resource) == ["10.1.0.1:7", "10.1.0.4:8"]
    with pytest.raises(DiscoveryError, match="has no port 'grpc' in any of its pods"):
        await find(namespace, resource=resource, port_name="grpc")


async def test_port_with_the_usual_number_is_chosen_among_several(namespace: Namespace) -> None:
    create_slice(namespace, [{"name": "http", "port": 80}, {"name": "nodes", "port": 25_520}], [{"addresses": ["10.1.0.1"]}])
    assert await find(namespace) == ["10.1.0.1:25520"]
    assert await find(namespace, port_name="http") == ["10.1.0.1:80"]


async def test_several_unusual_ports_need_a_choice(namespace: Namespace) -> None:
    create_slice(namespace, [{"name": "http", "port": 80}, {"name": "nodes", "port": 7}], [{"addresses": ["10.1.0.1"]}])
    with pytest.raises(DiscoveryError, match="has the ports http, nodes: name that of the nodes 'casty', or choose it"):
        await find(namespace)


@pytest.mark.parametrize(
    ("ports", "endpoints"),
    [
        (None, None),
        ([CASTY], None),
        ([], [{"addresses": ["10.1.0.9"]}]),
        ([{"name": "casty"}], [{"addresses": ["10.1.0.9"]}]),
        ([CASTY | {"protocol": "UDP"}], [{"addresses": ["10.1.0.9"]}]),
        ([CASTY], [{"addresses": ["10.1.0.1", "10.1.0.9"], "conditions": None}]),
    ],
    ids=["empty", "no endpoints", "no ports", "port without a number", "UDP", "the same pod again"],
)
async def test_unusual_slice_does_not_disturb_the_others(namespace: Namespace, ports: object, endpoints: object) -> None:
    create_slice(namespace, [CASTY], [{"addresses": ["10.1.0.1"]}])
    create_slice(namespace, ports, endpoints)
    assert await find(namespace) == await find(namespace, port_name="casty") == ["10.1.0.1:25520"]


async def test_endpoints_of_a_service_without_pods_are_empty(namespace: Namespace) -> None:
    with pytest.raises(DiscoveryError, match='returns 404 for the pods of shop: endpoints "shop" not found'):
        await find(namespace, resource="endpoints")
    create_service(namespace, "casty")
    wait_until(lambda: namespace.call("GET", "endpoints")["items"])
    assert await find(namespace, resource="endpoints") == []


async def test_token_is_read_at_each_lookup(namespace: Namespace) -> None:
    """The tokens of service accounts expire."""
    look_up = discovery.Kubernetes("shop", **namespace.options)
    assert await look_up() == ()
    (namespace.folder / "token").write_text("expired")
    with pytest.raises(DiscoveryError, match="returns 401 for the pods of shop: Unauthorized"):
        await look_up()
    namespace.renew_token()
    assert await look_up() == ()


async def test_refusal_names_the_missing_right(namespace: Namespace) -> None:
    missing = r'returns 403 .* cannot list resource "endpointslices" in API group "discovery.k8s.io" in the namespace "{}"'
    with pytest.raises(DiscoveryError, match=missing.format("default")):
        await find(namespace, namespace="default")
    namespace.allow_only("", "pods", ["list"])
    with pytest.raises(DiscoveryError, match=missing.format(namespace.name)):
        await find(namespace)


async def test_namespace_is_escaped_in_the_path(namespace: Namespace) -> None:
    with pytest.raises(DiscoveryError, match="returns 4"):
        await find(namespace, namespace=f"default/../{namespace.name}")
