"""Addresses and names of actors, and `address_map` (L9, W8)."""

from urllib.parse import unquote

import pytest
from hypothesis import given, strategies as st

from casty_trio import ActorAddress
from casty_trio._base.refs.address import check_name, checked_address_map, quote_name
from casty_trio.errors import SettingsError

NAME = st.from_regex(r"[A-Za-z0-9_.~:@$+=,;!*'()&%-]{1,40}", fullmatch=True).filter(lambda name: name not in (".", ".."))
SYSTEM = st.from_regex(r"[A-Za-z0-9_-]{1,20}", fullmatch=True)
HOST = st.sampled_from(["localhost", "10.0.0.1", "node-1.example.org", "::1", "fe80::1"])
PATH = st.lists(NAME, min_size=1, max_size=4).map(lambda names: "/" + "/".join(names))


@given(SYSTEM, PATH, st.none() | st.tuples(HOST, st.integers(0, 65_535)))
def test_parse_returns_the_address_that_uri_describes(system: str, path: str, node: tuple[str, int] | None) -> None:
    """W8: the text contains uid and incarnation only after a `#`."""
    host, port = node if node is not None else (None, None)
    address = ActorAddress(system, path, host, port)
    assert ActorAddress.parse(address.uri) == address
    assert str(address) == address.uri
    with_uid = ActorAddress.parse(f"{address.uri}#7.12")
    assert with_uid == ActorAddress(system, path, host, port, 7, 12)
    assert with_uid != address


def test_uri_has_the_documented_format() -> None:
    assert ActorAddress("shop", "/cart", "10.0.0.1", 25520).uri == "casty://shop@10.0.0.1:25520/cart"
    assert ActorAddress("shop", "/cart", "::1", 1).uri == "casty://shop@[::1]:1/cart"
    assert ActorAddress("shop", "/team/worker-0").name == "worker-0"
    assert ActorAddress.parse("casty://shop") == ActorAddress("shop", "/")


@pytest.mark.parametrize(
    "text",
    [
        "",
        "shop",
        "http://shop/cart",
        "casty://",
        "casty:///cart",
        "casty://shop@host/cart",
        "casty://shop/a#b",
        "casty://shop@:1/a",
    ],
)
def test_parse_refuses_invalid_addresses(text: str) -> None:
    """The error shows the right format."""
    with pytest.raises(SettingsError, match="casty://system"):
        ActorAddress.parse(text)


@given(NAME)
def test_check_name_returns_valid_names_unchanged(name: str) -> None:
    """L9."""
    assert check_name(name) is name


@given(st.text())
def test_quote_name_makes_any_text_a_valid_name(text: str) -> None:
    """L9: so every entity id fits into a path."""
    quoted = quote_name(text)
    assert unquote(quoted) == text
    if text and text not in (".", "..") and len(quoted) <= 255:
        assert check_name(quoted) == quoted
        assert ActorAddress("shop", f"/carts/{quoted}").name == text


@pytest.mark.parametrize("name", ["", ".", "..", "a/b", " ", "a\x00", "a\n", "é", "a#b", "a?b", "x" * 256, None, 3, b"a"])
def test_check_name_refuses_invalid_names(name: object) -> None:
    """L9: with a `ValueError` that shows the name."""
    with pytest.raises(SettingsError, match="is not a valid node name") as caught:
        check_name(name, "node")  # type: ignore[arg-type] # untyped callers can pass anything
    assert isinstance(caught.value, ValueError)
    assert repr(name) in str(caught.value)


@given(
    st.lists(
        st.builds(ActorAddress, SYSTEM, PATH, HOST, st.integers(0, 9), st.integers(0, 3), st.integers(0, 3)), max_size=9
    )
)
def test_addresses_are_sortable_hashable_and_frozen(addresses: list[ActorAddress]) -> None:
    """W8."""
    assert sorted(addresses) == sorted(reversed(addresses))  # noqa: C414 - the order of the input must not matter
    assert len(set(addresses)) == len({(a.uri, a.uid, a.incarnation) for a in addresses})
    for address in addresses:
        with pytest.raises(AttributeError):
            address.path = "/other"  # type: ignore[misc] # frozen


def test_address_map_replaces_host_and_port() -> None:
    """Nodes and clients connect to the result."""
    assert checked_address_map(None)(("node-1", 25520)) == ("node-1", 25520)
    assert checked_address_map(lambda address: ("tunnel", address[1] + 1))(("node-1", 25520)) == ("tunnel", 25521)


def test_exception_in_address_map_raises_connection_error() -> None:
    """For example, a dictionary may not contain a node that was added later."""
    table = {("node-2", 25520): ("tunnel", 1)}
    with pytest.raises(ConnectionError, match=r"the address_map failed for node-1:25520: KeyError: \('node-1', 25520\)"):
        checked_address_map(lambda address: table[address])(("node-1", 25520))
