"""Look-ups without external services, and repeated look-ups of clients; on Trio and asyncio."""

from typing import Any

import anyio
import pytest
import sniffio
import trio

from casty_trio import ClusterClient, Settings, discovery
from casty_trio._base.env import RealEnv
from casty_trio._base.errors import DiscoveryError
from casty_trio._wire.discovery.lookups import parse_address
from casty_trio._wire.discovery.text_form import from_text
from casty_trio.errors import ConnectError, SettingsError
from casty_trio.settings import ClientSettings
from casty_trio.testing import Simulation, simulate
from tests.sim.shop import NAME, PORT, GetAll, Host, carts_of, entity_request, make_node, open_shop

ONE, TWO = ("10.0.0.1", 25_520), ("10.0.0.2", 25_521)


class FakeLookup:
    """Returns or raises the given results in order. The last one is repeated."""

    def __init__(self, *results: Any) -> None:
        self.results = list(results)
        self.calls = 0

    def __repr__(self) -> str:
        return "FakeLookup"

    async def __call__(self) -> Any:
        await anyio.lowlevel.checkpoint()
        self.calls += 1
        result = self.results.pop(0) if len(self.results) > 1 else self.results[0]
        if isinstance(result, Exception):
            raise result
        return result


@pytest.mark.anyio
async def test_static_discovery_returns_distinct_addresses(loop_name: str) -> None:
    assert sniffio.current_async_library() == loop_name
    assert await discovery.Static([ONE, TWO, ONE])() == (ONE, TWO)
    assert await discovery.Static([])() == ()
    with pytest.raises(SettingsError, match="addresses must be addresses"):
        discovery.Static("10.0.0.1:25520")  # type: ignore[arg-type]


@pytest.mark.anyio
async def test_environment_variable_is_read_at_each_lookup(loop_name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A variable that is not set contains no addresses."""
    find = discovery.Environment("CASTY_TEST_CONTACTS")
    monkeypatch.delenv("CASTY_TEST_CONTACTS", raising=False)
    assert await find() == ()
    monkeypatch.setenv("CASTY_TEST_CONTACTS", "10.0.0.1, 10.0.0.2:25521,[::1]:7,::1, ")
    assert await find() == (ONE, TWO, ("::1", 7), ("::1", 25_520))
    monkeypatch.setenv("CASTY_TEST_CONTACTS", "10.0.0.1:port")
    with pytest.raises(DiscoveryError, match=r"CASTY_TEST_CONTACTS: '10.0.0.1:port' is not a host:port"):
        await find()
    with pytest.raises(SettingsError, match="variable must be a string"):
        discovery.Environment("")


@pytest.mark.parametrize("text", [":1", "host:", "host:0", "host:65536", "host:-1", "[]:1", "host:1:", "²:²"])
def test_invalid_addresses_are_refused(text: str) -> None:
    """Digits other than 0 to 9 are refused. Text with several colons is taken as an IPv6 address, and is not checked."""
    if text == "host:1:":
        assert parse_address(text, 1, "x") == ("host:1:", 1)
        return
    with pytest.raises(DiscoveryError, match="is not a host:port"):
        parse_address(text, 1, "x")


@pytest.mark.parametrize("text", ["a:1 b:1", "a:1;b:1", "a:1\nb:1", "a b", '"a,b"', "tcp://a:1"])
def test_list_with_other_separators_than_commas_is_refused(text: str) -> None:
    with pytest.raises(SettingsError, match="separate addresses by commas"):
        from_text(f"static:{text}")


def test_list_may_end_with_a_comma() -> None:
    assert repr(from_text("static:a:1, b:2, ")) == "Static([('a', 1), ('b', 2)])"


def test_text_with_an_invalid_address_describes_no_discovery() -> None:
    with pytest.raises(SettingsError, match="'host:port' is not a host:port"):
        from_text("static:host:port")


@pytest.mark.anyio
async def test_first_of_returns_the_first_nonempty_result(loop_name: str) -> None:
    """Later look-ups are not called. Errors are ignored unless all look-ups fail."""
    last = FakeLookup([TWO])
    assert await discovery.FirstOf(FakeLookup(OSError("no")), FakeLookup([]), FakeLookup([ONE]), last)() == (ONE,)
    assert last.calls == 0
    assert await discovery.FirstOf(FakeLookup(DiscoveryError("no")), FakeLookup([]))() == ()
    with pytest.raises(DiscoveryError, match="FakeLookup failed: ValueError: one; two"):
        await discovery.FirstOf(FakeLookup(ValueError("one")), FakeLookup(DiscoveryError("two")))()
    with pytest.raises(SettingsError, match="one look-up at least"):
        discovery.FirstOf()
    with pytest.raises(SettingsError, match="each of lookups"):
        discovery.FirstOf(5)  # type: ignore[arg-type]


@pytest.mark.anyio
async def test_exception_without_a_message_becomes_a_discovery_error(loop_name: str) -> None:
    """The `str()` of the exception raises."""

    class UnprintableError(Exception):
        def __str__(self) -> str:
            raise self

    with pytest.raises(DiscoveryError, match="UnprintableError"):
        await discovery.FirstOf(FakeLookup(UnprintableError()))()


@pytest.mark.anyio
async def test_dns_uses_the_resolver_of_the_system(loop_name: str) -> None:
    assert ("127.0.0.1", 7) in await discovery.Dns("localhost", 7)()
    assert await discovery.Dns("127.0.0.1")() == (("127.0.0.1", 25_520),)
    with pytest.raises(DiscoveryError, match=r"no\.such\.invalid cannot be looked up"):
        await discovery.Dns("no.such.invalid")()
    with pytest.raises(DiscoveryError, match="cannot be looked up"):
        await discovery.Dns("x" * 100)()


class Records(RealEnv):
    """A resolver that knows A and AAAA records of one name."""

    async def resolve(self, host: str) -> tuple[str, ...]:
        if host != "shop.test":
            raise OSError(f"{host} is not known")
        return ("10.1.0.1", "10.1.0.2", "2001:db8::1")


@pytest.mark.anyio
async def test_dns_returns_all_addresses_of_a_name(loop_name: str) -> None:
    find = discovery.Dns("shop.test", 7, env=Records())
    assert await find() == (("10.1.0.1", 7), ("10.1.0.2", 7), ("2001:db8::1", 7))
    with pytest.raises(DiscoveryError, match=r"cart\.test cannot be looked up: cart\.test is not known"):
        await discovery.Dns("cart.test", env=Records())()


@pytest.mark.anyio
async def test_real_environment_reads_variables_and_resolves_names(loop_name: str) -> None:
    env = RealEnv()
    assert env.variable("PATH")
    assert await env.resolve("::1") == ("::1",)


# --- Clients and nodes with a discovery -------------------------------------------------------------------------------


def test_client_without_contacts_repeats_the_discovery() -> None:
    """K1: the client is ready as soon as a look-up has found a node."""
    find = FakeLookup(OSError("not yet"), [], [("node-1", PORT)])

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            open_shop(node)
            async with ClusterClient(find, NAME, env=sim.env("client-1")) as client:
                assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()
                assert client.contact_points == (("node-1", PORT),)

    assert 2.0 <= simulate(scenario, 1).seconds < 3.0
    assert find.calls == 3


def test_client_calls_the_discovery_when_all_contacts_are_unreachable() -> None:
    """K3: the nodes have moved to new addresses, which only the discovery knows."""
    found = [("node-1", PORT)]

    async def find() -> list[tuple[str, int]]:
        return found

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            first, second = Host(sim, nursery, 1), Host(sim, nursery, 2)
            await first.start()
            async with ClusterClient(find, NAME, env=sim.env("client-1")) as client:
                await first.stop()
                await second.start()
                found[:] = [("node-2", PORT)]
                assert await client.ask(carts_of(client), entity_request("a", GetAll), timeout=10) == ()
                assert client.contact_points == (("node-2", PORT),)
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


def test_client_fails_at_its_deadline_if_no_node_is_found() -> None:
    """K1: a note of the error contains the last error of the discovery.

    The time between two calls is `discovery_interval`, and less in the last seconds.
    """
    find = FakeLookup(OSError("no"))
    settings = Settings(client=ClientSettings(discovery_interval=3.0))

    async def scenario(sim: Simulation) -> None:
        with pytest.raises(ConnectError, match="none is known") as caught:
            await ClusterClient(find, NAME, settings=settings, env=sim.env("client-1")).__aenter__()
        assert str(caught.value).endswith("none is known: FakeLookup failed: OSError: no")

    assert 9.9 < simulate(scenario, 1).seconds < 10.1
    assert find.calls == 9


def test_hanging_discovery_is_called_again_after_its_timeout() -> None:
    call_times = list[float]()

    async def find() -> list[tuple[str, int]]:
        call_times.append(trio.current_time())
        if len(call_times) == 1:
            await trio.sleep_forever()
        return [("node-1", PORT)]

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim), ClusterClient(find, NAME, connect_timeout=100, env=sim.env("client-1")):
            assert call_times[1] - call_times[0] == pytest.approx(61.0)

    simulate(scenario, 1)


@pytest.mark.parametrize("result", [[], OSError("no")])
def test_client_dials_known_nodes_while_the_discovery_finds_none(result: Any) -> None:
    """K3: the node starts again at its old address."""
    find = FakeLookup([("node-1", PORT)], result)

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            host = Host(sim, nursery)
            await host.start()
            async with ClusterClient(find, NAME, env=sim.env("client-1")) as client:
                await host.kill()
                await trio.sleep(20)
                assert 5 < find.calls <= 20  # once a second, or less often
                await host.start()
                assert await client.ask(carts_of(client), entity_request("a", GetAll), timeout=5) == ()
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


def test_client_reports_an_empty_discovery_at_its_deadline() -> None:
    """K1: the deadline of the client is shorter than the time-out of the discovery."""

    async def scenario(sim: Simulation) -> None:
        with pytest.raises(ConnectError, match="none is known") as caught:
            async with ClusterClient(FakeLookup([]), NAME, connect_timeout=2.0, env=sim.env("client-1")):
                pytest.fail("the client has connected")
        assert str(caught.value).endswith("none is known: it named nobody")

    simulate(scenario, 1)


def test_nodes_find_their_seed_nodes_with_a_discovery() -> None:
    async def scenario(sim: Simulation) -> None:
        find = discovery.FirstOf(FakeLookup(OSError("no")), discovery.Static([("node-1", PORT)]))
        async with make_node(sim, 1, seed_nodes=find) as one, make_node(sim, 2, seed_nodes=find, required_quorum=2):
            assert len(one.members) == 2

    simulate(scenario, 1)
