"""`tls.Config`: errors for unusable files, and certificates that change while they are in use."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TypeVar

import anyio
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from casty_trio._base.env import Env, RealEnv
from casty_trio._base.refs.address import certificate_uri, is_valid_for_peer
from casty_trio._cli.certificates import CLOCK_TOLERANCE, CertifiedKey, _issue, _read, _subject, make_authority
from casty_trio._wire import tls
from casty_trio.errors import HandshakeError, SettingsError
from casty_trio.tls import Config
from tests.wire.transport.authority import LONG_AGO, NOW, Authority
from tests.wire.transport.streams import pipes

T = TypeVar("T")

ENV = RealEnv()
NODE, CLIENT = "casty://shop/node", "casty://shop/client"


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


def write(folder: Path, certified_key: CertifiedKey) -> tuple[Path, Path]:
    certfile, keyfile = folder / "own.pem", folder / "own.key"
    certfile.write_bytes(certified_key.certificate)
    keyfile.write_bytes(certified_key.key)
    return certfile, keyfile


# --- Creation ------------------------------------------------------------


def test_config_knows_the_identities_in_its_certificate(ca: Authority, tmp_path: Path) -> None:
    certfile, keyfile = write(tmp_path, ca.issue(NODE, "https://example.org", CLIENT))
    config = Config.from_paths(str(certfile), ca.cafile, keyfile)
    assert repr(config) == f"<tls.Config of {CLIENT}, {NODE}, from {certfile}>"
    config.check_own("shop", "node", "node-1")
    config.check_own("shop", "client")
    both_in_one = Config.from_paths(ca.write("both", ca.issue(CLIENT, kind="client")), ca.cafile)
    both_in_one.check_own("shop", "client")
    with pytest.raises(SettingsError, match="use a certificate for casty://shop/node/node-1"):
        both_in_one.check_own("shop", "node", "node-1")
    with pytest.raises(SettingsError, match="use a certificate for casty://bank/client"):
        both_in_one.check_own("bank", "client")


def test_unusable_files_raise_settings_error(ca: Authority, tmp_path: Path) -> None:
    certfile, keyfile = write(tmp_path, ca.issue(NODE))
    empty, other = tmp_path / "empty", tmp_path / "other.key"
    empty.write_bytes(b"")
    other.write_bytes(ca.issue(NODE).key)
    missing, cut = tmp_path / "missing", tmp_path / "cut"
    cut.write_bytes(ca.certified_key.certificate[:200])
    for files, text in (
        ((missing, ca.cafile, keyfile), "no certificate can be read from .*missing.*no such file"),
        ((certfile, missing, keyfile), "no authority can be read from .*missing.*no such file"),
        ((certfile, ca.cafile, missing), "no such file"),
        ((certfile, empty, keyfile), "no authority can be read from .*empty"),
        ((certfile, cut, keyfile), "no authority can be read from .*cut: it needs certificates in PEM format"),
        ((empty, ca.cafile, keyfile), "no certificate can be read from .*empty"),
        ((certfile, ca.cafile, None), "no certificate can be read"),
        ((certfile, ca.cafile, other), "key values mismatch"),
    ):
        with pytest.raises(SettingsError, match=text):
            Config.from_paths(*files)


def test_key_with_a_password_is_refused_without_a_prompt(ca: Authority, tmp_path: Path) -> None:
    from cryptography.hazmat.primitives import serialization

    certified_key = ca.issue(NODE)
    key = serialization.load_pem_private_key(certified_key.key, None)
    locked = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"secret")
    )
    with pytest.raises(SettingsError, match="the key is missing or encrypted"):
        Config.from_paths(*files_of(write(tmp_path, CertifiedKey(certified_key.certificate, locked)), ca))


def test_swapped_certificate_and_key_are_named_as_a_possible_cause(ca: Authority, tmp_path: Path) -> None:
    certfile, keyfile = write(tmp_path, ca.issue(NODE))
    with pytest.raises(SettingsError, match="or they are swapped"):
        Config.from_paths(keyfile, ca.cafile, certfile)


def files_of(own: tuple[Path, Path], ca: Authority) -> tuple[Path, Path, Path]:
    return own[0], ca.cafile, own[1]


def test_certificate_that_every_peer_would_refuse_raises_settings_error(ca: Authority, tmp_path: Path) -> None:
    ended, starts = LONG_AGO + timedelta(days=10), NOW + timedelta(days=100) - CLOCK_TOLERANCE
    for certified_key, text in (
        (ca.issue(NODE, days=10, at=LONG_AGO), f"own.pem expired on {ended:%Y-%m-%d %H:%M} UTC: renew it"),
        (
            ca.issue(NODE, at=NOW + timedelta(days=100)),
            f"own.pem is valid from {starts:%Y-%m-%d %H:%M} UTC, but the clock of this machine says .*: set the clock",
        ),
        (ca.issue("https://example.org"), "does not say whom it is for"),
    ):
        with pytest.raises(SettingsError, match=text):
            Config.from_paths(*files_of(write(tmp_path, certified_key), ca))


def test_expired_intermediate_certificate_raises_settings_error(ca: Authority, tmp_path: Path) -> None:
    intermediate = make_authority("intermediate", at=LONG_AGO, days=10)
    issuer, issuer_key = _read(intermediate)
    key = ec.generate_private_key(ec.SECP256R1())
    uri = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(NODE)])
    own = _issue(_subject("test"), key, issuer.subject, issuer_key, NOW, NOW + timedelta(days=1), uri)
    with pytest.raises(SettingsError, match=r"own\.pem cannot be used: certificate has expired"):
        Config.from_paths(*files_of(write(tmp_path, CertifiedKey(own.certificate + intermediate.certificate, own.key)), ca))


@pytest.mark.parametrize(
    ("uri", "system", "role", "node_id", "covered"),
    [
        (NODE, "shop", "node", "n", True),
        (f"{NODE}/n", "shop", "node", "n", True),
        (f"{NODE}/n", "shop", "node", "m", False),
        (f"{NODE}/n", "shop", "node", "", False),
        (f"{NODE}/", "shop", "node", "n", False),
        (NODE, "shop", "client", "n", False),
        (CLIENT, "shop", "client", "anything", True),
        (f"{CLIENT}/web", "shop", "client", "client-17", True),
        (f"{CLIENT}s", "shop", "client", "client-17", False),
        (CLIENT, "shop", "node", "client", False),
        (NODE, "shop2", "node", "n", False),
        (NODE, "sho", "node", "n", False),
        ("casty://shop", "shop", "", "", False),
        ("https://shop/node", "shop", "node", "n", False),
        (certificate_uri("a:b", "node", "@&%"), "a:b", "node", "@&%", True),
        ("casty://a:b/node", "a:b", "node", "n", False),
    ],
)
def test_certificate_uri_covers_a_system_role_and_node_id(
    uri: str, system: str, role: str, node_id: str, covered: bool
) -> None:
    assert is_valid_for_peer([uri], system, role, node_id) is (covered or role == "")


# --- Files that change ------------------------------------------------------------


@pytest.fixture(autouse=True)
def _check_files_at_each_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls, "CHECK_EVERY", 0.0)


async def uris_seen(dialer: Config, acceptor: Config, env: Env = ENV) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The URIs that each end of a new connection reads from the certificate of the other one."""
    seen: dict[bool, tuple[str, ...]] = {}

    async def secure(config: Config, pipe: anyio.abc.ByteStream, dials: bool) -> None:
        _, seen[dials] = await config.secure(pipe, dialer=dials, env=env)

    here, there = pipes()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(secure, dialer, here, True)
        tasks.start_soon(secure, acceptor, there, False)
    return seen[True], seen[False]


def replace(path: Path, certified_key: CertifiedKey) -> None:
    """Replace the file in one step, as tools that renew certificates do."""
    fresh = path.with_suffix(".new")
    fresh.write_bytes(certified_key.certificate + certified_key.key)
    os.replace(fresh, path)


async def test_new_connections_use_the_changed_certificate(
    ca: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "casty_trio.tls")
    path = ca.write("node", ca.issue(NODE))
    config, peer = Config.from_paths(path, ca.cafile), ca.config()
    assert await uris_seen(peer, config) == ((NODE,), (NODE,))
    replace(path, ca.issue(NODE, f"{NODE}/n"))
    for _ in range(3):
        assert await uris_seen(peer, config) == ((NODE, f"{NODE}/n"), (NODE,))
        assert await uris_seen(config, peer) == ((NODE,), (NODE, f"{NODE}/n"))
    assert [record.message for record in caplog.records] == [f"{path} has changed and is in use"]


class WaitingEnv(RealEnv):
    """Computes the hash of files, but does not finish to read them."""

    def __init__(self) -> None:
        super().__init__()
        self.calls = 0
        self.waits = anyio.Event()

    async def run_sync(self, function: Callable[[], T]) -> T:
        self.calls += 1
        if self.calls > 1:
            self.waits.set()
            await anyio.sleep_forever()
        return await super().run_sync(function)


async def test_changed_certificate_is_used_although_the_first_connection_was_cancelled(ca: Authority) -> None:
    path = ca.write("node", ca.issue(NODE))
    config, peer = Config.from_paths(path, ca.cafile), ca.config()
    replace(path, ca.issue(NODE, f"{NODE}/n"))
    env, (stream, _) = WaitingEnv(), pipes()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(partial(config.secure, stream, dialer=True, env=env))
        await env.waits.wait()
        tasks.cancel_scope.cancel()
    assert await uris_seen(peer, config) == ((NODE, f"{NODE}/n"), (NODE,))


async def test_new_connections_use_the_changed_authorities(ca: Authority, tmp_path: Path) -> None:
    later = Authority(tmp_path, "later")
    config = Config.from_paths(ca.write("node", ca.issue(NODE)), ca.cafile)
    late = Config.from_paths(later.write("late", later.issue(NODE)), ca.cafile)
    with pytest.raises(ExceptionGroup) as caught:
        await uris_seen(late, config)
    assert caught.group_contains(HandshakeError, match="does not trust|is not in the ca file")
    ca.cafile.write_bytes(ca.certified_key.certificate + later.certified_key.certificate)
    assert await uris_seen(late, config) == ((NODE,), (NODE,))


async def test_unusable_new_certificate_is_logged_once_and_not_used(
    ca: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = ca.write("node", ca.issue(NODE))
    config, peer = Config.from_paths(path, ca.cafile), ca.config()
    certified_key = ca.issue(NODE, f"{NODE}/n")
    for number, (bad, text) in enumerate(
        [
            (CertifiedKey(certified_key.certificate, b""), "the key is missing"),
            (CertifiedKey(certified_key.certificate, ca.issue(NODE).key), "key values mismatch"),
            (ca.issue(NODE, days=10, at=LONG_AGO), "expired on"),
            (ca.issue("https://example.org"), "does not say whom it is for"),
            (ca.issue(CLIENT, "casty://bank/node"), "and no longer for casty://shop/node"),
        ]
    ):
        replace(path, bad)
        for _ in range(3):
            assert await uris_seen(peer, config) == ((NODE,), (NODE,))
        assert len(caplog.records) == number + 1
        assert text in caplog.messages[-1]
        assert "the previous one stays in use" in caplog.messages[-1]
    path.unlink()
    assert await uris_seen(peer, config) == ((NODE,), (NODE,))
    assert "no such file" in caplog.messages[-1]
    path.write_bytes(certified_key.certificate + certified_key.key)
    assert await uris_seen(peer, config) == ((NODE, f"{NODE}/n"), (NODE,))


class FailingEnv(RealEnv):
    """Fails with an error when a changed certificate is read."""

    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.error = error

    async def run_sync(self, function: Callable[[], T]) -> T:
        if isinstance(function, partial) and function.func is tls._load:
            raise self.error
        return await super().run_sync(function)


async def test_changed_certificate_is_read_again_if_there_was_no_thread_for_it(ca: Authority) -> None:
    path = ca.write("node", ca.issue(NODE))
    config, peer = Config.from_paths(path, ca.cafile), ca.config()
    replace(path, ca.issue(NODE, f"{NODE}/n"))
    assert await uris_seen(peer, config, FailingEnv(RuntimeError("can't start new thread"))) == ((NODE,), (NODE,))
    assert await uris_seen(peer, config) == ((NODE, f"{NODE}/n"), (NODE,))


async def test_previous_certificate_stays_in_use_if_the_new_one_is_removed_while_it_is_read(ca: Authority) -> None:
    path = ca.write("node", ca.issue(NODE))
    config, peer = Config.from_paths(path, ca.cafile), ca.config()
    replace(path, ca.issue(NODE, f"{NODE}/n"))
    assert await uris_seen(peer, config, FailingEnv(FileNotFoundError(str(path)))) == ((NODE,), (NODE,))


class CountingEnv(RealEnv):
    """Counts how often a thread reads files."""

    calls = 0

    async def run_sync(self, function: Callable[[], T]) -> T:
        self.calls += 1
        return await super().run_sync(function)


async def test_many_connections_read_the_files_once_a_second(ca: Authority, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also if the files cannot be used. Strangers can open connections, too."""
    monkeypatch.setattr(tls, "CHECK_EVERY", 60.0)
    path = ca.write("node", ca.issue(NODE))
    config, peer, env = Config.from_paths(path, ca.cafile), ca.config(), CountingEnv()
    replace(path, CertifiedKey(b"", b""))
    async with anyio.create_task_group() as tasks:
        for _ in range(50):
            tasks.start_soon(uris_seen, peer, config, env)
    assert env.calls == 3  # for each end the hash, and for one the certificates


# --- Certificates that expire soon ------------------------------------------------------------


async def test_warning_names_a_certificate_that_ends_within_a_week(ca: Authority, caplog: pytest.LogCaptureFixture) -> None:
    path = ca.write("node", ca.issue(NODE, at=NOW - timedelta(days=84), days=90))
    config, peer = Config.from_paths(path, ca.cafile), ca.config()
    for _ in range(3):
        await uris_seen(peer, config)
    assert caplog.messages == [f"{path} is valid until {NOW + timedelta(days=6):%Y-%m-%d %H:%M} UTC: renew it"]


async def test_warning_is_repeated_for_a_new_certificate(ca: Authority, caplog: pytest.LogCaptureFixture) -> None:
    path = ca.write("node", ca.issue(NODE, at=NOW - timedelta(days=84), days=90))
    config, peer = Config.from_paths(path, ca.cafile), ca.config()
    await uris_seen(peer, config)
    replace(path, ca.issue(NODE, at=NOW - timedelta(days=85), days=90))
    await uris_seen(peer, config)
    assert len(caplog.messages) == 2


async def test_new_certificate_of_a_few_days_causes_no_warning(ca: Authority, caplog: pytest.LogCaptureFixture) -> None:
    config = Config.from_paths(ca.write("node", ca.issue(NODE, days=3)), ca.cafile)
    await uris_seen(ca.config(), config)
    assert not caplog.messages
