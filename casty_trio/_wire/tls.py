"""TLS of connections: certificates that are reloaded when their files change, and encrypted streams.

`Config` is public, and has the certificate of a node or client: ``tls=tls.Config.from_paths(...)``. `TlsStream` encrypts a
connection on Trio or asyncio.

A URI in a certificate names its holder. Host names are not checked: nodes move, and a host name shows neither cluster nor
role.
"""

from __future__ import annotations

import math
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from os import PathLike, fspath
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

import anyio
import anyio.lowlevel
from anyio.abc import ByteStream

from casty_trio._base.env import Env, RealEnv
from casty_trio._base.failures import escaped
from casty_trio._base.logs import Log, library_logger
from casty_trio._base.refs.address import certificate_uri, is_valid_for_peer
from casty_trio.errors import HandshakeError, SettingsError

log: Log = library_logger("tls")

MAX_HANDSHAKE_ROUNDS: Final = 10
"""Maximum number of exchanges in the in-memory handshake of `_connect_to_itself`. TLS 1.3 needs two."""

CHECK_EVERY: Final = 1.0
"""Seconds between two checks of the files. Many peers may connect concurrently, and reading unusable files takes long."""

EXPIRES_SOON: Final = 7 * 86_400
"""Seconds before a certificate expires at which a warning is logged. The first half of its validity has no warning."""

IGNORE_TIME: Final = 0x200000
"""The flag ``X509_V_FLAG_NO_CHECK_TIME`` of OpenSSL, for which `ssl` has no name."""

_Files = tuple[Path, Path, Path]


class _Loaded(NamedTuple):
    """The SSL contexts built from the certificate files, with the certificate's URIs and expiry, in seconds since 1970."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    uris: tuple[str, ...]
    expires_at: float = math.inf
    warn_at: float = math.inf


class Config:
    """The certificate of a node or client, its key, and the authorities that it trusts. Create it by `from_paths`.

    Both ends of a connection need a certificate. Host names are not checked. Instead, a URI in the certificate has the
    cluster, the role and maybe the name of the peer.

    When there are new connections, the files are checked once a second, and read again after a change. A node also checks
    them once a minute. While the new files cannot be used, the earlier certificates stay in use, and a warning has the
    reason.

    Examples:
        >>> config = tls.Config.from_paths("node-1.pem", "ca.pem", "node-1.key")
        >>> async with ClusteredActorSystem("shop", "10.0.0.1", 25520, "node-1", tls=config) as system: ...
    """

    def __init__(self, files: _Files, hash_of_files: bytes, loaded: _Loaded) -> None:
        self._files = files
        self._hash: bytes = hash_of_files
        self._loaded = loaded
        self._refusal = ""  # why the current files are not in use
        self._checked_at = -math.inf

    @classmethod
    def from_paths(
        cls, certfile: str | PathLike[str], cafile: str | PathLike[str], keyfile: str | PathLike[str] | None = None
    ) -> Config:
        """Read the files, and check that they match.

        Parameters:
            certfile: the certificate in PEM, followed by intermediate certificates, if any.
            cafile: the certificates of the trusted authorities in PEM.
            keyfile: the key of the certificate in PEM, not encrypted. By default, ``certfile`` contains it.

        Raises:
            SettingsError: a file is missing or malformed, the key belongs to another certificate, the certificate has
                expired, or none of its URIs starts with ``casty://``.
        """
        files = (Path(fspath(certfile)), Path(fspath(cafile)), Path(fspath(keyfile if keyfile is not None else certfile)))
        before = _hash(files)  # so that the next check notices a change while they are read
        return cls(files, before, _load(files))

    def __repr__(self) -> str:
        return f"<tls.Config of {', '.join(self._loaded.uris)}, from {self._files[0]}>"

    @property
    def expires_at(self) -> float:
        """When the certificate that is in use expires, in seconds since 1970."""
        return self._loaded.expires_at

    def node_id(self, system: str) -> str | None:
        """Return the id of the node that the certificate is for; None if it names no node of this system."""
        prefix = f"{certificate_uri(system, 'node')}/"
        return next((unquote(uri.removeprefix(prefix)) for uri in self._loaded.uris if uri.startswith(prefix)), None)

    def check_own(self, system: str, role: str, node_id: str = "") -> None:
        """Check that this certificate is issued for the cluster ``system``, the role "node" or "client", and ``node_id``.

        Raises:
            SettingsError: it is for another cluster, role or node.
        """
        if not is_valid_for_peer(self._loaded.uris, system, role, node_id):
            raise SettingsError(
                f"{self._files[0]} is for {', '.join(self._loaded.uris)}, and peers would refuse it here: "
                f"use a certificate for {certificate_uri(system, role, node_id if role == 'node' else '')}"
            )

    async def secure(self, stream: ByteStream, *, dialer: bool, env: Env) -> tuple[ByteStream, tuple[str, ...]]:
        """Encrypt a new connection; return the encrypted stream and the URIs in the peer's certificate.

        Parameters:
            stream: the connection. The caller must close it if this fails.
            dialer: whether this end opened the connection.
            env: reads the files.

        Raises:
            HandshakeError: one end refuses the other's certificate or does not use TLS; ``code`` is ``"tls"``, or
                ``"closed"`` if the connection was lost.
        """
        await self.check_files(env)
        context = self._loaded.client if dialer else self._loaded.server
        encrypted = TlsStream(stream, context, server_side=not dialer)
        await encrypted.handshake()
        return encrypted, encrypted.peer_uris

    async def check_files(self, env: Env) -> None:
        """Reload the certificate files if they have changed, and warn if expiry is near. Runs at most once a second."""
        if env.now() - self._checked_at >= CHECK_EVERY:
            self._checked_at = env.now()  # other connections do not wait for this
            with suppress(RuntimeError):  # no thread can be started now
                await self._reload(env)
            self._warn_before_expiry(env.wall_time())

    async def _reload(self, env: Env) -> None:
        """Reload the certificate files if they have changed. If they are invalid, the previous ones stay in use."""
        current = await env.run_sync(partial(_hash, self._files))
        if current == self._hash:
            return
        try:
            fresh = await env.run_sync(partial(_load, self._files))
            if not set(fresh.uris) & set(self._loaded.uris):
                raise SettingsError(f"it is for {', '.join(fresh.uris)}, and no longer for {', '.join(self._loaded.uris)}")
        except (SettingsError, OSError) as error:  # a file may be replaced while it is read
            if str(error) != self._refusal:
                log.warning("%s has changed but cannot be used; the previous one stays in use: %s", self._files[0], error)
            self._refusal = str(error)
        else:
            self._loaded = fresh
            self._hash = current
            self._refusal = ""
            log.info("%s has changed and is in use", self._files[0])

    def _warn_before_expiry(self, now: float) -> None:
        """Log a warning if the certificate expires soon, once for each certificate."""
        if now >= self._loaded.warn_at:
            log.warning("%s is valid until %s: renew it", self._files[0], _date(self._loaded.expires_at))
            self._loaded = self._loaded._replace(warn_at=math.inf)


def _hash(files: _Files) -> bytes:
    """Hash the contents of the certificate, CA and key files, to detect changes. A missing file counts as empty."""
    content = sha256()
    for path in files:
        with suppress(OSError):
            content.update(path.read_bytes())
    return content.digest()


def _load(files: _Files) -> _Loaded:
    server = _context(ssl.PROTOCOL_TLS_SERVER, files)
    client = _context(ssl.PROTOCOL_TLS_CLIENT, files)
    own = _connect_to_itself(files, IGNORE_TIME)
    uris = tuple(sorted(uri for uri in _peer_uris(own) if uri.startswith("casty://")))
    if not uris:
        raise SettingsError(
            f"{files[0]} does not say whom it is for: it needs a URI like casty://<cluster>/node/<node id> or "
            "casty://<cluster>/client among its alternative names; 'python -m casty_trio cert' makes such certificates"
        )
    certificate: Any = own.getpeercert()
    valid_from, expires_at = (ssl.cert_time_to_seconds(certificate[name]) for name in ("notBefore", "notAfter"))
    now = RealEnv().wall_time()
    if now > expires_at:
        raise SettingsError(f"{files[0]} expired on {_date(expires_at)}: renew it")
    if now < valid_from:
        clock = f"the clock of this machine says {_date(now)}: set the clock"
        raise SettingsError(f"{files[0]} is valid from {_date(valid_from)}, but {clock}")
    _connect_to_itself(files)  # this also checks the time of intermediate certificates
    return _Loaded(server, client, uris, expires_at, expires_at - min(EXPIRES_SOON, (expires_at - valid_from) / 2))


def _date(seconds: float) -> str:
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M} UTC"


def _context(protocol: int, files: _Files) -> ssl.SSLContext:
    """Create the TLS context of a server or client from certificate, CA file and key. It requires a peer certificate."""
    certfile, cafile, keyfile = files
    context = ssl.SSLContext(protocol)
    context.check_hostname = False  # the URI in the certificate identifies the peer, on any host
    context.verify_mode = ssl.CERT_REQUIRED
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # A resumed session would use the certificates of its first handshake. Renegotiation is not needed.
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_COMPRESSION | ssl.OP_NO_RENEGOTIATION
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0
    try:
        # Without a wrong password, OpenSSL would ask for one on the terminal.
        context.load_cert_chain(certfile, keyfile, password=lambda: b"")
    except OSError as error:
        raise SettingsError(f"no certificate can be read from {certfile} with {keyfile}: {explain(error)}") from error
    try:
        context.load_verify_locations(cafile)
    except OSError as error:
        reason = "it needs certificates in PEM format" if isinstance(error, ssl.SSLError) else explain(error)
        raise SettingsError(f"no authority can be read from {cafile}: {reason}") from error
    return context


def _connect_to_itself(files: _Files, verify_flags: int = 0) -> ssl.SSLObject:
    """Do a TLS handshake in memory with this end's certificate on both sides, and return the server side.

    This is the way to read the certificate, because Python parses only the certificates of peers.

    Raises:
        SettingsError: peers would refuse the certificate.
    """
    certfile, _, keyfile = files
    own = (certfile, certfile, keyfile)  # the certificate is its own authority here, because peers check the real one
    dials = _context(ssl.PROTOCOL_TLS_CLIENT, own)
    accepts = _context(ssl.PROTOCOL_TLS_SERVER, own)
    dials.verify_mode = ssl.CERT_NONE
    accepts.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | verify_flags
    there = ssl.MemoryBIO()
    back = ssl.MemoryBIO()
    dialer = dials.wrap_bio(back, there)
    acceptor = accepts.wrap_bio(there, back, server_side=True)
    try:
        for _ in range(MAX_HANDSHAKE_ROUNDS):
            for end in (dialer, acceptor):
                with suppress(ssl.SSLWantReadError):
                    end.do_handshake()
    except ssl.SSLError as error:
        reason = error.verify_message if isinstance(error, ssl.SSLCertVerificationError) else explain(error)
        raise SettingsError(f"{certfile} cannot be used: {reason}") from error
    return acceptor


# --- Encrypted streams ------------------------------------------------------------------------------------------------

RECEIVE: Final = 64 * 1024
"""Encrypted bytes to receive in one call; the decrypted bytes are never more."""

UNKNOWN_AUTHORITY: Final = frozenset({2, 18, 19, 20, 21})
"""OpenSSL's codes for certificates whose authority is not trusted, such as ``X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN`` (19)."""

PROTOCOL_VERSION_ALERT: Final = b"\x15\x03\x03\x00\x02\x02\x46"

_LOST = (anyio.BrokenResourceError, anyio.ClosedResourceError, OSError)


class TlsStream(ByteStream):
    """An encrypted stream over another stream, which it owns after `handshake` has returned. One task reads, and one writes.

    `trio.SSLStream` and anyio's `TLSStream` do not send the alert of a failed handshake, so the peer would not get the
    reason. And anyio's stream fails if the peer requests new keys during a send. Streams end without a
    close_notify, because links have their own GOODBYE.

    Parameters:
        transport: the stream that carries the encrypted bytes.
        context: the certificates and rules of this end.
        server_side: whether the peer has opened the connection.
    """

    def __init__(self, transport: ByteStream, context: ssl.SSLContext, *, server_side: bool) -> None:
        self._transport = transport
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server_side)
        self._turn = anyio.Lock(fast_acquire=True)
        self._fault: Exception | None = None  # the error that ended the stream; raised after the last decrypted bytes
        self._more = False  # whether there may be received bytes that are not decrypted yet

    @property
    def extra_attributes(self) -> Mapping[Any, Callable[[], Any]]:
        below: Any = self._transport  # anyio does not define the type of the keys
        attributes: Mapping[Any, Callable[[], Any]] = below.extra_attributes
        return attributes

    @property
    def peer_uris(self) -> tuple[str, ...]:
        """The URIs of the peer's certificate."""
        return _peer_uris(self._tls)

    async def handshake(self) -> None:
        """Do the handshake of TLS, and check the peer's certificate.

        Raises:
            HandshakeError: with code ``"tls"``, or ``"closed"`` if the connection was lost. A refused peer gets the reason.
        """
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                try:
                    await self._flush()
                    self._incoming.write(await self._transport.receive(RECEIVE))
                except (anyio.EndOfStream, *_LOST):
                    raise HandshakeError("closed", "the connection ended before TLS was agreed") from None
            except ssl.SSLError as error:
                with suppress(*_LOST):
                    await self._alert()
                raise HandshakeError("tls", explain(error)) from error
            else:
                with suppress(*_LOST):  # the first message will fail, too
                    await self._flush()
                self._more = True
                return

    async def receive(self, max_bytes: int = 65536) -> bytes:
        if self._more:
            await anyio.lowlevel.checkpoint()
        while not (data := self._decrypt(max_bytes)):
            if self._outgoing.pending:
                await self._flush()
            self._incoming.write(await self._transport.receive(RECEIVE))
        return data

    def _decrypt(self, max_bytes: int) -> bytes:
        """Decrypt and return up to ``max_bytes`` of the received bytes. The result is empty if more bytes have to arrive.

        If the stream has ended and no data is left, this raises `anyio.EndOfStream` or `anyio.BrokenResourceError`.
        """
        parts: list[bytes] = []
        left = max_bytes
        while left and self._fault is None:
            try:
                part = self._tls.read(left)
            except ssl.SSLWantReadError:
                break
            except ssl.SSLError as error:
                self._fault = anyio.BrokenResourceError(_explain_read(error))
                self._fault.__cause__ = error
                break
            if not part:
                self._fault = anyio.EndOfStream()
                break
            parts.append(part)
            left -= len(part)
        self._more = not left
        if self._fault is not None and not parts:
            raise self._fault
        return b"".join(parts)

    async def send(self, item: bytes) -> None:
        rest = memoryview(item)
        try:
            while rest:
                rest = rest[self._tls.write(rest) :]
        except ssl.SSLError as error:
            raise anyio.BrokenResourceError(explain(error)) from error
        await self._flush()

    async def send_eof(self) -> None:
        raise NotImplementedError("TLS streams end as a whole: close them")

    async def aclose(self) -> None:
        await self._transport.aclose()

    async def _alert(self) -> None:
        """Send the peer a TLS alert with the reason why the handshake has failed."""
        if self._outgoing.pending:
            await self._flush()
        else:
            # OpenSSL creates no alert for a peer without TLS.
            await self._transport.send(PROTOCOL_VERSION_ALERT)

    async def _flush(self) -> None:
        """Send the encrypted bytes of TLS. Concurrent callers keep the order of the bytes."""
        async with self._turn:
            if self._outgoing.pending:
                await self._transport.send(self._outgoing.read())
            else:
                await anyio.lowlevel.checkpoint()


def _peer_uris(tls: ssl.SSLObject) -> tuple[str, ...]:
    """The URIs in the certificate of the other end; none if it is malformed."""
    try:
        names: Any = (tls.getpeercert() or {}).get("subjectAltName", ())
    except UnicodeDecodeError:
        return ()
    return tuple(value for kind, value in names if kind == "URI")


def _reason(error: OSError) -> str:
    """The reason that OpenSSL or the operating system gives, in lowercase words."""
    cause = error.reason if isinstance(error, ssl.SSLError) else error.strerror
    # Python has no names for the reasons of a newer OpenSSL. Its text is then "[SSL] the reason (_ssl.c:123)".
    text = cause or str(error).removeprefix("[SSL] ").partition(" (_ssl.c:")[0]
    return text.replace("_", " ").lower()


def _explain_read(error: ssl.SSLError) -> str:
    """Describe an error of TLS after the handshake."""
    if _reason(error) in ("decryption failed or bad record mac", "record layer failure"):  # depending on the OpenSSL
        return "the bytes of the peer were changed on their way: they cannot be decrypted"
    return explain(error)


def explain(error: OSError) -> str:
    """Return a readable reason for a failed TLS handshake or an unreadable certificate file, for error messages."""
    reason = _reason(error)
    if isinstance(error, ssl.SSLCertVerificationError):
        message = escaped(error.verify_message)
        if error.verify_code in UNKNOWN_AUTHORITY:
            return f"the authority of the peer's certificate is not in the ca file of this end ({message})"
        return f"the peer's certificate is refused: {message}"
    if "pem lib" in reason:  # OpenSSL says no more
        return "one of them is not in PEM format, the key is missing or encrypted, or they are swapped"
    if "certificate expired" in reason:
        return f"the peer says that this end's certificate has expired: renew it, or correct the peer's clock ({reason})"
    if "unknown ca" in reason:
        return f"the peer does not trust the authority of this end's certificate: add it to the peer's ca file ({reason})"
    if "alert" in reason:
        return f"the peer refuses this end: {escaped(reason)}"
    if "did not return a certificate" in reason:
        return "the peer has shown no certificate"
    if reason in ("wrong version number", "http request", "record layer failure", "unexpected message"):
        return f"the peer does not speak TLS here ({reason}); does it have a certificate?"
    return escaped(reason)
