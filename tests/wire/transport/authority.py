"""Certificate authorities, certificates and TLS configs for tests, valid and invalid ones."""

import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from casty_trio._base.refs.address import certificate_uri
from casty_trio._cli.certificates import CertifiedKey, _issue, _read, _subject, make_authority, make_certificate
from casty_trio._wire.tls import _context, _hash, _Loaded
from casty_trio.tls import Config

NOW = datetime.now(UTC)
LONG_AGO = NOW - timedelta(days=400)


class Authority:
    """An authority, and a folder for the certificates that it signs.

    Parameters:
        folder: where its files are written.
        name: the name of the authority and of its files.
    """

    def __init__(self, folder: Path, name: str = "ca") -> None:
        self.folder = folder
        self.certified_key = make_authority(name, at=NOW, days=1_000)
        self.cafile = self.write(name, self.certified_key)

    def write(self, name: str, certified_key: CertifiedKey) -> Path:
        """Write the certificate and its key into one file."""
        path = self.folder / f"{name}.pem"
        path.write_bytes(certified_key.certificate + certified_key.key)
        return path

    def issue(self, *uris: str, kind: str = "node", days: float = 1, at: datetime = NOW) -> CertifiedKey:
        """Issue a certificate for these URIs."""
        return make_certificate(self.certified_key, kind, uris, name="test", at=at, days=days)

    def issue_unreadable(self) -> CertifiedKey:
        """Issue a certificate whose only URI is not valid UTF-8."""
        issuer, issuer_key = _read(self.certified_key)
        key = ec.generate_private_key(ec.SECP256R1())
        uri = x509.UnrecognizedExtension(x509.SubjectAlternativeName.oid, b"\x30\x03\x86\x01\xff")
        return _issue(_subject("test"), key, issuer.subject, issuer_key, NOW, NOW + timedelta(days=1), uri)

    def config(self, role: str = "node", name: str = "", *, system: str = "shop", kind: str = "", days: float = 1) -> Config:
        """A config with a certificate for this role. The certificate has expired if `days` is negative."""
        certified_key = self.issue(
            certificate_uri(system, role, name), kind=kind or role, days=abs(days), at=NOW if days > 0 else LONG_AGO
        )
        return unchecked_config(self.write(f"{system}-{role}-{name or 'any'}-{kind}-{days}", certified_key), self.cafile)

    def config_that_trusts(self, other: Authority) -> Config:
        """A config with a node certificate of this authority, which trusts only another authority."""
        return unchecked_config(self.write("misled", self.issue(certificate_uri("shop", "node"))), other.cafile)

    def config_without_certificate(self) -> Config:
        """A config that trusts this authority, and has no certificate."""
        server, client = (ssl.SSLContext(kind) for kind in (ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT))
        for context in (server, client):
            context.check_hostname = False
            context.load_verify_locations(self.cafile)
            context.verify_mode = ssl.CERT_REQUIRED
        files = (self.cafile, self.cafile, self.cafile)
        return Config(files, _hash(files), _Loaded(server, client, ()))


def unchecked_config(certfile: Path, cafile: Path) -> Config:
    """A config without the checks of `from_paths`, as a faulty or hostile peer may have it."""
    files = (certfile, cafile, certfile)
    server, client = _context(ssl.PROTOCOL_TLS_SERVER, files), _context(ssl.PROTOCOL_TLS_CLIENT, files)
    return Config(files, _hash(files), _Loaded(server, client, ("casty://forced",)))
