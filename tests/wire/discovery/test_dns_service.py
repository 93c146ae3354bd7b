"""Discovery by SRV records from a name server in the test; on Trio and asyncio."""

import io
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import dns.message
import dns.rcode
import dns.rdatatype
import dns.resolver
import dns.rrset
import pytest
import sniffio

from casty_trio import discovery
from casty_trio._base.env import RealEnv
from casty_trio._base.errors import DiscoveryError
from casty_trio.errors import SettingsError

NAME = "_casty._tcp.shop.test."
INNER_HOST = "machine-1.consul."


@pytest.fixture(autouse=True)
def machine_that_knows_only_localhost(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = RealEnv.resolve

    async def resolve_locally(env: RealEnv, host: str) -> object:
        if host != "localhost":
            raise OSError("Name or service not known")
        return await resolve(env, host)

    monkeypatch.setattr(RealEnv, "resolve", resolve_locally)


@asynccontextmanager
async def name_server(*records: str) -> AsyncIterator[tuple[str, int]]:
    """A server with these SRV records for `NAME`, the address of `INNER_HOST`, and no other names."""
    async with await anyio.create_udp_socket(local_host="127.0.0.1") as socket, anyio.create_task_group() as tasks:

        async def serve() -> None:
            async for packet, (host, port) in socket:
                query = dns.message.from_wire(packet)
                response = dns.message.make_response(query)
                if query.question[0].name.to_text() == NAME:
                    response.answer.append(dns.rrset.from_text(NAME, 60, "IN", "SRV", *records))
                elif query.question[0].name.to_text() == INNER_HOST:
                    if query.question[0].rdtype == dns.rdatatype.A:
                        response.answer.append(dns.rrset.from_text(INNER_HOST, 60, "IN", "A", "10.0.0.7"))
                else:
                    response.set_rcode(dns.rcode.NXDOMAIN)
                await socket.sendto(response.to_wire(), host, port)

        tasks.start_soon(serve)
        yield "127.0.0.1", socket.extra(anyio.abc.SocketAttribute.local_port)
        tasks.cancel_scope.cancel()


@pytest.mark.anyio
async def test_records_are_sorted_by_priority_and_weight(loop_name: str) -> None:
    """The lowest priority and the highest weight come first. Host names have no dot at the end."""
    assert sniffio.current_async_library() == loop_name
    records = ["20 1 25520 c.test.", "10 1 25520 b.test.", "10 9 25521 a.test."]
    async with name_server(*records) as server:
        find = discovery.DnsService(NAME, nameserver=server)
        assert await find() == (("a.test", 25_521), ("b.test", 25_520), ("c.test", 25_520))
        with pytest.raises(DiscoveryError, match="_other has no SRV records that can be read"):
            await discovery.DnsService("_other", nameserver=server)()


@pytest.mark.anyio
async def test_node_with_an_ip_address_finds_the_addresses_behind_the_names(loop_name: str) -> None:
    """A name that cannot be looked up stays, and the node logs why it cannot be reached."""
    async with name_server("1 1 25520 localhost.", "2 1 25520 missing.test.") as server:
        find = discovery.DnsService(NAME, nameserver=server)
        await find.announce("10.0.0.1", 25_520, leads=False)
        found = await find()
        assert {("127.0.0.1", 25_520), ("missing.test", 25_520)} <= set(found)
        assert ("localhost", 25_520) not in found


@pytest.mark.anyio
async def test_node_with_a_host_name_finds_the_names(loop_name: str) -> None:
    async with name_server("1 1 25520 localhost.") as server:
        find = discovery.DnsService(NAME, nameserver=server)
        await find.announce("node-1.test", 25_520, leads=False)
        assert await find() == (("localhost", 25_520),)


@pytest.mark.anyio
async def test_given_name_server_resolves_the_hosts_that_the_machine_does_not_know(loop_name: str) -> None:
    async with name_server(f"1 1 25520 {INNER_HOST}") as server:
        assert await discovery.DnsService(NAME, nameserver=server)() == (("10.0.0.7", 25_520),)


@pytest.mark.anyio
async def test_records_that_name_no_node_are_skipped(loop_name: str) -> None:
    async with name_server("1 1 0 a.test.", "1 1 25520 .", "2 1 25520 b.test.") as server:
        assert await discovery.DnsService(NAME, nameserver=server)() == (("b.test", 25_520),)


@pytest.mark.anyio
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no resolv.conf")
async def test_short_name_is_found_in_the_search_domains(loop_name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    read = dns.resolver.BaseResolver.read_resolv_conf

    def read_file_of_pod(resolver: dns.resolver.BaseResolver, path: str) -> None:
        read(resolver, io.StringIO("nameserver 127.0.0.1\nsearch other test\noptions ndots:5\n"))
        resolver.port = port

    monkeypatch.setattr(dns.resolver.BaseResolver, "read_resolv_conf", read_file_of_pod)
    async with name_server("1 1 25520 a.test.") as (_, port):
        assert await discovery.DnsService("_casty._tcp.shop")() == (("a.test", 25_520),)


@pytest.mark.anyio
async def test_missing_name_server_is_a_discovery_error(loop_name: str) -> None:
    find = discovery.DnsService(NAME, nameserver=("127.0.0.1", 9), timeout=0.2)
    with pytest.raises(DiscoveryError, match="SRV records that can be read"):
        await find()


def test_missing_package_is_named_with_its_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(name: str) -> None:
        raise ImportError(f"no module {name}")

    monkeypatch.setattr("casty_trio._base.validation.import_module", missing)
    with pytest.raises(SettingsError, match=r'pip install "casty-trio\[dns\]"'):
        discovery.DnsService(NAME)


def test_empty_name_is_refused() -> None:
    with pytest.raises(SettingsError, match="name must be a string"):
        discovery.DnsService("")


async def test_incompatible_dnspython_is_a_discovery_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """dnspython requires a recent version of Trio."""
    find = discovery.DnsService(NAME)

    def too_old(name: str) -> None:
        raise ImportError("trio not found or too old")

    monkeypatch.setattr("dns.asyncbackend.get_backend", too_old)
    with pytest.raises(DiscoveryError, match="dnspython cannot be used here: trio not found or too old"):
        await find()
