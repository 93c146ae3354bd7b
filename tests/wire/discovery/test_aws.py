"""Discovery of EC2 instances and ECS tasks with a server of moto, which implements these APIs; on Trio and asyncio."""

import json
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager
from functools import cache
from typing import Any

import anyio
import botocore.session  # type: ignore[import-untyped] # botocore has no types
import pytest
from anyio.abc import ByteStream
from moto.server import ThreadedMotoServer

from casty_trio import discovery
from casty_trio._base.errors import DiscoveryError
from casty_trio._wire.discovery import aws
from casty_trio.errors import SettingsError
from tests.helpers.event_loops import long_on_asyncio

pytestmark = [pytest.mark.anyio, long_on_asyncio]

REGION = "eu-central-1"
THROTTLED = (
    b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 134\r\nConnection: close\r\n\r\n"
    b"<Response><Errors><Error><Code>RequestLimitExceeded</Code><Message>Request limit exceeded.</Message></Error></Errors>"
    b"</Response>      "
)


@pytest.fixture(scope="module")
def endpoint() -> Generator[str]:
    """The address of a server with the APIs of AWS."""
    server = ThreadedMotoServer("127.0.0.1", port=0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    yield f"http://{host}:{port}"
    server.stop()


@pytest.fixture(autouse=True)
def credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "testing")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "testing")


@cache
def client(api: str, endpoint: str) -> Any:
    return botocore.session.get_session().create_client(api, region_name=REGION, endpoint_url=endpoint)


def run_instances(endpoint: str, count: int, **tags: str) -> list[Any]:
    """Start instances, and return them."""
    api = client("ec2", endpoint)
    specification = {"ResourceType": "instance", "Tags": [{"Key": key, "Value": value} for key, value in tags.items()]}
    started = api.run_instances(ImageId="ami-12c6146b", MinCount=count, MaxCount=count, TagSpecifications=[specification])
    return list(started["Instances"])


async def test_ec2_discovery_finds_running_instances_by_tag(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aws, "INSTANCES_PER_PAGE", 5)  # so that there are several pages
    shop, stopped = run_instances(endpoint, 7, service="shop", stage="test"), run_instances(endpoint, 1, service="shop")
    run_instances(endpoint, 1, service="other")
    client("ec2", endpoint).terminate_instances(InstanceIds=[stopped[0]["InstanceId"]])
    addresses = sorted(instance["PrivateIpAddress"] for instance in shop)

    find = discovery.Ec2("shop", region=REGION, endpoint=endpoint)
    assert await find() == tuple((address, 25_520) for address in addresses)
    find = discovery.Ec2(
        "test", tag_key="stage", filters={"tag:service": ["shop", "bank"]}, ports=(1, 2), region=REGION, endpoint=endpoint
    )
    assert await find() == tuple((address, port) for address in addresses for port in (1, 2))
    assert await discovery.Ec2("nothing", region=REGION, endpoint=endpoint)() == ()
    client("ec2", endpoint).terminate_instances(InstanceIds=[instance["InstanceId"] for instance in shop])


async def test_ecs_discovery_finds_running_tasks_of_a_service(loop_name: str, endpoint: str) -> None:
    cluster = f"production-{loop_name}"
    subnet = client("ec2", endpoint).describe_subnets()["Subnets"][0]["SubnetId"]
    api = client("ecs", endpoint)
    api.create_cluster(clusterName=cluster)
    definition = {"name": "node", "image": "shop", "memory": 1}
    api.register_task_definition(family="shop", networkMode="awsvpc", containerDefinitions=[definition])
    for tags in ([{"key": "stage", "value": "green"}, {"key": "extra", "value": "1"}], [{"key": "stage", "value": "blue"}]):
        api.run_task(
            cluster=cluster,
            taskDefinition="shop",
            launchType="FARGATE",
            networkConfiguration={"awsvpcConfiguration": {"subnets": [subnet]}},
            tags=tags,
        )

    find = discovery.Ecs("shop", cluster=cluster, port=7, region=REGION, endpoint=endpoint)
    both = await find()
    assert [port for _, port in both] == [7, 7]
    find = discovery.Ecs("shop", cluster=cluster, tags={"stage": "green"}, region=REGION, endpoint=endpoint)
    [(address, _)] = await find()  # other tags of the task are ignored
    assert address in dict(both)
    with pytest.raises(DiscoveryError, match=r"the ecs API: .*ClusterNotFound"):
        await discovery.Ecs("shop", cluster="missing", region=REGION, endpoint=endpoint)()


@asynccontextmanager
async def single_response_server(response: bytes | None) -> AsyncGenerator[tuple[str, list[bytes]]]:
    """A server that sends the same response to all requests, or none. Yields its address and the requests."""
    requests: list[bytes] = []

    async def serve(stream: ByteStream) -> None:
        async with stream:
            requests.append(await stream.receive())
            if response is None:
                await anyio.sleep_forever()
            else:
                await stream.send(response)

    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as listener, anyio.create_task_group() as tasks:
        tasks.start_soon(listener.serve, serve)
        yield f"http://127.0.0.1:{listener.extra(anyio.abc.SocketAttribute.local_port)}", requests
        tasks.cancel_scope.cancel()


async def test_throttled_request_is_repeated() -> None:
    async with single_response_server(THROTTLED) as (address, requests):
        with pytest.raises(DiscoveryError, match="RequestLimitExceeded"):
            await discovery.Ec2("shop", region=REGION, endpoint=address)()
    assert len(requests) == aws.ATTEMPTS


async def test_request_to_a_hanging_api_times_out() -> None:
    async with single_response_server(None) as (address, _):
        with pytest.raises(DiscoveryError, match=r"the ec2 API has not replied within 0\.2 s"):
            await discovery.Ec2("shop", region=REGION, endpoint=address, timeout=0.2)()


async def test_missing_credentials_are_a_discovery_error(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", "/nothing")
    with pytest.raises(DiscoveryError, match="Unable to locate credentials"):
        await discovery.Ec2("shop", region=REGION, endpoint=endpoint)()


async def test_wrong_arguments_are_refused() -> None:
    for make, text in (
        (lambda: discovery.Ec2(""), "service must be a string"),
        (lambda: discovery.Ec2("shop", ports=()), "ports must be one port at least"),
        (lambda: discovery.Ecs("shop", port=0), "port must be"),
    ):
        with pytest.raises(SettingsError, match=text):
            make()


async def test_ecs_discovery_finds_a_task_with_only_ipv6_and_a_tag_without_a_value(loop_name: str) -> None:
    container = {"networkInterfaces": [{"ipv6Address": "2001:db8::7"}]}
    task = {"containers": [container, container], "tags": [{"key": "canary"}]}
    body = json.dumps({"taskArns": ["task/1"], "tasks": [task]}).encode()
    response = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%s" % (len(body), body)
    async with single_response_server(response) as (address, _):
        find = discovery.Ecs("shop", tags={"canary": ""}, region=REGION, endpoint=address)
        assert await find() == (("2001:db8::7", 25_520),)
