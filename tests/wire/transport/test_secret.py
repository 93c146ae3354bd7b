"""Shared secret: peers prove that they know it, and each proof is valid for one handshake and one side (W3)."""

import copy
import logging
import pickle

import pytest
from hypothesis import given, strategies as st

from casty_trio._wire.transport.authentication import SharedSecret, Side
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.session import Identity, Session, SessionState, uid_of
from casty_trio.errors import SettingsError
from casty_trio.settings import LinkSettings
from tests.wire.transport.sessions import ALICE, BOB, LIMITS, peer_identity, refusal, shake_hands

SECRET = "Zm9ydHktdHdvIGFuZCBub3QgYSBieXRlIGxlc3MgMTIzNDU"
OTHER = SECRET.swapcase()
CAROL = Identity("shop", "node", "carol", 3, "127.0.0.1", 25522)


def session(identity: Identity, nonce: bytes, secret: str | bytes | None = SECRET, *, dials: bool) -> Session:
    by = None if secret is None else SharedSecret(secret)
    return Session(identity, dialer=dials, nonce=nonce * 32, limits=LIMITS, authenticator=by)


def pair(dialers: str | bytes | None = SECRET, acceptors: str | bytes | None = SECRET) -> tuple[Session, Session]:
    return session(ALICE, b"1", dialers, dials=True), session(BOB, b"2", acceptors, dials=False)


def test_peers_with_the_same_secret_connect() -> None:
    shake_hands(*(both := pair()))
    assert [end.state for end in both] == [SessionState.READY, SessionState.READY]
    shake_hands(*(both := pair(SECRET, SECRET.encode())))
    assert peer_identity(both[1]) == ALICE
    shake_hands(*(both := pair(f"  {SECRET}\n", SECRET)))  # files end with a newline
    assert peer_identity(both[1]) == ALICE


@pytest.mark.parametrize(("dialers", "acceptors"), [(SECRET, OTHER), (SECRET, None), (None, SECRET)])
def test_wrong_or_missing_secret_is_refused_on_both_sides(dialers: str | None, acceptors: str | None) -> None:
    """W3: no side learns the identity of the other."""
    shake_hands(*(both := pair(dialers, acceptors)))
    assert [refusal(end) for end in both] == ["authentication", "authentication"]
    assert [end.peer for end in both] == [None, None]


def recorded_handshake() -> tuple[bytes, bytes, bytes, bytes]:
    """The frames of a handshake with the secret: HELLO, WELCOME, CONFIRM, READY."""
    one, other = pair()
    hello = one.data_to_send()
    other.receive_data(hello)
    welcome = other.data_to_send()
    one.receive_data(welcome)
    confirm = one.data_to_send()
    other.receive_data(confirm)
    return hello, welcome, confirm, other.data_to_send()


def test_replayed_dialer_is_refused() -> None:
    """The acceptor has another nonce now, so the recorded CONFIRM proves nothing."""
    hello, _, confirm, _ = recorded_handshake()
    again = session(BOB, b"3", dials=False)
    again.receive_data(hello)
    assert again.state is SessionState.AWAIT_CONFIRM
    again.receive_data(confirm)
    assert refusal(again) == "authentication"


def test_replayed_acceptor_is_refused() -> None:
    _, welcome, _, ready = recorded_handshake()
    again = session(ALICE, b"4", dials=True)
    again.data_to_send()
    again.receive_data(welcome + ready)
    assert refusal(again) == "authentication"


def test_acceptor_refuses_its_own_proof() -> None:
    """W3: a dialer without the secret could return the proof that it has just received."""
    attacker = session(CAROL, b"5", None, dials=True)
    acceptor = session(BOB, b"2", dials=False)
    acceptor.receive_data(attacker.data_to_send())
    welcome = acceptor.data_to_send()
    proof = welcome[-32:]
    acceptor.receive_data(b"\0\0\0\x24\x03" + b"\x91\xc4\x20" + proof)
    assert refusal(acceptor) == "authentication"


def test_node_refuses_a_connection_to_itself() -> None:
    """An attacker could forward the frames of a node to the node itself."""
    dials, accepts = session(ALICE, b"1", dials=True), session(ALICE, b"2", dials=False)
    shake_hands(dials, accepts)
    assert [refusal(dials), refusal(accepts)] == ["self", "self"]


@given(st.integers(0, 10_000), st.integers(1, 255), st.sampled_from(["hello", "welcome"]))
def test_changed_handshake_is_refused(position: int, change: int, which: str) -> None:
    """The proof covers every byte of both ends: roles, versions, limits, names and nonces."""
    one, other = pair()

    def change_one_byte(data: bytes) -> bytes:
        spot = 5 + position % (len(data) - 5)
        return data[:spot] + bytes([data[spot] ^ change]) + data[spot + 1 :]

    hello = one.data_to_send()
    other.receive_data(change_one_byte(hello) if which == "hello" else hello)
    welcome = other.data_to_send()
    one.receive_data(change_one_byte(welcome) if which == "welcome" and welcome else welcome)
    other.receive_data(one.data_to_send())
    assert one.state is not SessionState.READY
    assert other.state is not SessionState.READY


def test_proof_has_a_known_value() -> None:
    """Another value needs another version of the protocol."""
    secret = SharedSecret(bytes(range(32)))
    dialer, acceptor = (secret.prove(b"transcript", side) for side in ("dialer", "acceptor"))
    assert dialer.hex() == "2126b99143d59a093e1e28d8f955b0c6c31ffc126fd55ad6912341a9377f9bd0"
    assert acceptor.hex() == "252be5a1e9abaeb77509ba6b7bf8437a2a42dc411de0640cc5f5bc5e2e790d14"


@given(st.binary(max_size=40), st.sampled_from(["dialer", "acceptor"]))
def test_only_the_exact_proof_is_accepted(proof: bytes, side: Side) -> None:
    secret = SharedSecret(SECRET)
    assert not secret.verify(b"transcript", proof, side)
    assert secret.verify(b"transcript", secret.prove(b"transcript", side), side)


@pytest.mark.parametrize(
    "bad",
    ["", "hunter2", SECRET[:42], " " * 60, "a" * 60, b"", bytes(31), bytes(64), b"0123456" * 10, b"ab" * 40, 42, ["x"]],
    ids=repr,
)
def test_weak_secret_is_refused_and_not_shown_in_the_error(bad: str | bytes) -> None:
    with pytest.raises(SettingsError, match="casty_trio secret") as caught:
        SharedSecret(bad)
    assert not bad or str(bad) not in str(caught.value)


def test_secret_is_not_shown_logged_or_copied(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    secret = SharedSecret(SECRET)
    shown = [repr(secret), str(secret), str([getattr(secret, name, None) for name in dir(secret)])]
    shown += [repr(end) + str(vars(end)) for end in pair()]
    assert not any(SECRET in text for text in [*shown, caplog.text])
    with pytest.raises(TypeError):
        pickle.dumps(secret)
    with pytest.raises(TypeError):
        copy.deepcopy(secret)


def test_longest_handshake_with_a_secret_fits_its_frames() -> None:
    limits = LinkSettings()
    uid_secret = b"u" * 32
    long = Identity("s" * 255, "client", "n" * 255, uid_of(uid_secret), "h" * 255, 65_535, uid_secret)
    dials = Session(long, dialer=True, nonce=b"1" * 32, limits=limits, authenticator=SharedSecret(SECRET))
    other = Identity("s" * 255, "node", "o" * 255, 7, "h" * 255, 65_535)
    accepts = Session(other, dialer=False, nonce=b"2" * 32, limits=limits, authenticator=SharedSecret(SECRET))
    shake_hands(dials, accepts)
    assert accepts.state is SessionState.READY
    assert dials.data_to_send() == b""
    assert accepts.frame(FrameKind.REPLY, b"x")
