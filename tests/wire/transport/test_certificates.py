"""`tls.Config`: errors for unusable files, and certificates that change while they are in use."""

import logging
import os
import traceback
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TypeVar

import anyio
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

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
        ((missing, ca.cafile, keyfile), "certfile .* cannot be read: no such file"),
        ((certfile, missing, keyfile), "cafile .* cannot be read: no such file"),
        ((certfile, ca.cafile, missing), "no such file"),
        ((certfile, empty, keyfile), "no authority can be read from .*empty"),
        ((certfile, cut, keyfile), "no authority can be read from .*cut: it needs certificates in PEM format"),
        ((empty, ca.cafile, keyfile), "no certificate can be read from .*empty"),
        ((certfile, ca.cafile, None), "no certificate can be read"),
        ((certfile, ca.cafile, other), "key values mismatch"),
    ):
        with pytest.raises(SettingsError, match=text):
            Config.from_paths(*files)


@pytest.mark.parametrize("argument", ["certfile", "cafile", "keyfile"])
def test_error_does_not_repeat_a_key_in_place_of_its_path(ca: Authority, argument: str) -> None:
    own = ca.issue(NODE)
    path, key = str(ca.write("node", own)), own.key.decode()
    with pytest.raises(SettingsError, match=argument) as caught:
        Config.from_paths(**{"certfile": path, "cafile": str(ca.cafile), "keyfile": path, argument: key})
    assert "PRIVATE KEY" not in "".join(traceback.format_exception(caught.value))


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


# --- Chains of authorities ------------------------------------------------------------


def signed(name: str, by: CertifiedKey | None = None, *, days: int = 90) -> CertifiedKey:
    """Return a certificate with ``days`` left. It is a node's if ``name`` is `NODE`, and otherwise an authority's.

    The command ``cert`` cannot make these: it allows no intermediates, and no certificate that outlives its authority.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    issuer, issuer_key = (_subject(name), key) if by is None else (_read(by)[0].subject, _read(by)[1])
    end = NOW + timedelta(days=days)
    if name == NODE:
        uri = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(NODE)])
        return _issue(_subject(name), key, issuer, issuer_key, NOW, end, uri)
    builder = x509.CertificateBuilder(issuer, _subject(name), key.public_key(), x509.random_serial_number(), LONG_AGO, end)
    made = builder.add_extension(x509.BasicConstraints(True, None), critical=True).sign(issuer_key, SHA256())
    return CertifiedKey(
        made.public_bytes(Encoding.PEM), key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )


def node_below(path: Path, issuer: CertifiedKey, *trusted: CertifiedKey) -> Config:
    """Return the config of a node whose file also contains the certificate of its issuer."""
    own, cafile = signed(NODE, issuer), path.with_suffix(".ca")
    path.write_bytes(own.certificate + issuer.certificate + own.key)
    cafile.write_bytes(b"".join(each.certificate for each in trusted))
    return Config.from_paths(path, cafile)


@pytest.mark.parametrize(("root_days", "middle_days"), [(6, 100), (100, 6)])
async def test_earliest_end_in_the_chain_is_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, root_days: int, middle_days: int
) -> None:
    root, path, end = signed("root", days=root_days), tmp_path / "node", NOW + timedelta(days=6)
    config = node_below(path, signed("middle", root, days=middle_days), root)
    await uris_seen(config, config)
    assert config.expires_at == int(end.timestamp())
    assert caplog.messages == [f"an authority of {path} is valid until {end:%Y-%m-%d %H:%M} UTC: renew it"]


def test_end_of_another_authority_in_the_ca_file_does_not_count(tmp_path: Path) -> None:
    root = signed("root")
    config = node_below(tmp_path / "node", root, root, signed("root", days=1), signed("other", days=1))
    assert config.expires_at == int((NOW + timedelta(days=90)).timestamp())


async def test_intermediate_authority_in_the_ca_file_is_trusted_but_not_its_sibling(tmp_path: Path) -> None:
    root = signed("root")
    middle = signed("middle", root)
    config = node_below(tmp_path / "node", middle, middle)
    assert await uris_seen(config, config) == ((NODE,), (NODE,))
    with pytest.raises(ExceptionGroup) as caught:
        await uris_seen(node_below(tmp_path / "other", signed("sibling", root), root), config)
    assert caught.group_contains(HandshakeError, match="is not in the ca file")


async def test_renewal_without_its_intermediate_is_not_used(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    root = signed("root")
    middle = signed("middle", root)
    config = node_below(tmp_path / "node", middle, root)
    replace(tmp_path / "node", signed(NODE, middle))
    assert await uris_seen(config, config) == ((NODE,), (NODE,))
    assert "would refuse it: unable to get local issuer certificate" in caplog.text


@pytest.mark.parametrize(("uri", "kind"), [(NODE, "node"), (CLIENT, "client")])
async def test_certificate_of_a_new_authority_waits_for_the_ca_file(ca: Authority, uri: str, kind: str) -> None:
    later, path = Authority(ca.folder, "later"), ca.write("own", ca.issue(uri, kind=kind))
    config, peer = Config.from_paths(path, ca.cafile), Config.from_paths(ca.write("peer", ca.issue(NODE)), ca.cafile)
    replace(path, later.issue(uri, f"{uri}/new", kind=kind))
    assert await uris_seen(config, peer) == ((NODE,), (uri,))
    ca.cafile.write_bytes(ca.certified_key.certificate + later.certified_key.certificate)
    assert await uris_seen(config, peer) == ((NODE,), (uri, f"{uri}/new"))


async def test_removed_authority_is_refused_although_it_has_signed_the_own_certificate(tmp_path: Path) -> None:
    old, new = signed("old"), signed("new")
    config, thief = node_below(tmp_path / "node", old, old, new), node_below(tmp_path / "thief", old, old)
    (tmp_path / "node.ca").write_bytes(new.certificate)
    with pytest.raises(ExceptionGroup) as caught:
        await uris_seen(thief, config)
    assert caught.group_contains(HandshakeError, match="is not in the ca file")


async def test_certificate_is_renewed_if_only_the_peers_trust_its_authority(ca: Authority) -> None:
    clients = Authority(ca.folder, "clients")
    path = clients.write("web", clients.issue(CLIENT, kind="client"))
    config = Config.from_paths(path, ca.cafile)
    replace(path, clients.issue(CLIENT, f"{CLIENT}/new", kind="client"))
    assert await uris_seen(config, ca.config_that_trusts(clients)) == ((NODE,), (CLIENT, f"{CLIENT}/new"))
