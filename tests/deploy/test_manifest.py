"""The manifest, with a real Kubernetes API server."""

from pathlib import Path
from typing import Any

import pytest

from tests.helpers.kubernetes import NEEDS_KUBERNETES, RESTRICTED, Namespace, manifest

pytestmark = NEEDS_KUBERNETES


@pytest.fixture
def namespace(tmp_path: Path) -> Namespace:
    return Namespace(tmp_path, RESTRICTED)


def pod() -> dict[str, Any]:
    """The first pod of the StatefulSet."""
    template = manifest()["StatefulSet"]["spec"]["template"]
    return {"kind": "Pod", "metadata": {"name": "shop-0", **template["metadata"]}, "spec": template["spec"]}


def test_restricted_namespace_accepts_the_manifest_without_a_warning(namespace: Namespace) -> None:
    for kind, body in manifest().items():
        if kind not in ("ServiceAccount", "Role", "RoleBinding"):  # the namespace has created these in the same way
            namespace.create(body)


def test_restricted_namespace_accepts_the_pod_without_a_warning(namespace: Namespace) -> None:
    namespace.create(pod())


def test_restricted_namespace_objects_to_the_manifest_without_its_security_context(namespace: Namespace) -> None:
    for body in (pod(), manifest()["StatefulSet"]):
        del body["spec"].get("template", body)["spec"]["securityContext"]
        with pytest.raises(AssertionError, match=r"violates? PodSecurity"):
            namespace.create(body)
