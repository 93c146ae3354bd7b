"""A real Prometheus watches a node with a certificate. The cluster of the other incidents has no TLS."""

import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from tests.cluster.membership.chaos.processes import reserve_ports
from tests.deploy.cluster import COMMAND, ROOT
from tests.deploy.prometheus import prometheus_server
from tests.wire.transport.authority import Authority

pytestmark = pytest.mark.servers


def test_alert_names_the_node_whose_certificate_ends_in_a_week(tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    own = ca.write("node", ca.issue("casty://shop/node/node-1", days=7))
    with ExitStack() as stack:
        port, http = stack.enter_context(reserve_ports(2, Random()))
        command = [*COMMAND, "node", "--system=shop", "--port=0", f"--http=127.0.0.1:{http}"]
        command += [f"--cert={own}", f"--key={own}", f"--ca={ca.cafile}"]
        stack.callback(stack.enter_context(subprocess.Popen(command, cwd=ROOT)).kill)
        prometheus = stack.enter_context(prometheus_server(tmp_path, port, [f"127.0.0.1:{http}"]))
        deadline = time.monotonic() + 60
        while not prometheus.query('ALERTS{alertname="CastyCertificateExpires", alertstate="firing", node="node-1"}'):
            assert time.monotonic() < deadline, prometheus.alerts()
            time.sleep(0.2)
