"""The command `cert`: creates certificate authorities and certificates.

Importing ``cryptography`` is slow, so this module is only imported when the command runs. Files are
readable by their owner only, and are never overwritten.
"""

import argparse
import os
import re
import sys
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from casty_trio._base.env import Env
from casty_trio._base.refs.address import certificate_uri
from casty_trio._base.validation import check_count
from casty_trio._wire.tls import read_secret_text
from casty_trio.errors import SettingsError

CLOCK_TOLERANCE: Final = timedelta(minutes=5)
"""Certificates are valid from this time before their creation, because the clocks of other machines may be behind."""

_FILE_NAME: Final = re.compile(r"(?!\.\.?$)[A-Za-z0-9._-]{1,64}")
_USES: Final = {
    "node": (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH),
    "client": (ExtendedKeyUsageOID.CLIENT_AUTH,),
}


class CertifiedKey(NamedTuple):
    """A certificate and its private key, both as PEM."""

    certificate: bytes
    key: bytes


def run(options: argparse.Namespace, env: Env) -> None:
    """Create an authority or a certificate, and write its files.

    Raises:
        SettingsError: an argument is not valid, the authority cannot be used, or a file exists already.
        OSError: a file cannot be read or written.
    """
    is_authority = options.role == "authority"
    # An empty name does not get the default, but is refused: it may come from a shell variable that is not set.
    file_name = options.role if options.name is None else options.name
    for name in (file_name,) if is_authority else (file_name, options.cluster):
        if not _FILE_NAME.fullmatch(name):
            raise SettingsError(
                f"{name!r} is not a valid name for a certificate: use 1 to 64 letters, digits, dots, dashes or underscores"
            )
    check_count("--days", options.days, 1)

    now = datetime.fromtimestamp(env.wall_time(), UTC)
    if is_authority:
        _write(options.out, "ca", make_authority(file_name, at=now, days=options.days))
        return

    texts = (read_secret_text(f"{file} in --ca", options.ca / file) for file in ("ca.pem", "ca.key"))
    authority = CertifiedKey(*map(str.encode, texts))
    uri = certificate_uri(options.cluster, options.role, options.name or "")
    name = options.name or f"any {options.role} of {options.cluster}"
    made = make_certificate(authority, options.role, [uri], name=name, at=now, days=options.days)
    _write(options.out, file_name, made)
    sys.stdout.write(f"  for {uri}\n")


def make_authority(name: str, *, at: datetime, days: float) -> CertifiedKey:
    """Create a self-signed certificate authority.

    Parameters:
        name: common name, for people.
        at: current time, with a time zone.
        days: validity in days.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _subject(name)
    return _issue(subject, key, subject, key, at, at + timedelta(days=days), is_authority=True)


def make_certificate(
    authority: CertifiedKey, role: str, uris: Iterable[str], *, name: str, at: datetime, days: float
) -> CertifiedKey:
    """Create a certificate that an authority has signed.

    Parameters:
        authority: the authority.
        role: ``"node"`` for a certificate that can listen and dial, ``"client"`` for one that can only dial.
        uris: identities of the holder, from `casty_trio._base.refs.address.certificate_uri`.
        name: common name, for people.
        at: current time, with a time zone.
        days: validity in days. The certificate expires with its authority at the latest.

    Raises:
        SettingsError: the authority cannot be read or has expired.
    """
    issuer, issuer_key = _read(authority)
    until = min(at + timedelta(days=days), issuer.not_valid_after_utc)
    if until <= at - CLOCK_TOLERANCE:
        raise SettingsError(f"the authority has expired on {issuer.not_valid_after_utc:%Y-%m-%d}: make a new one")
    key = ec.generate_private_key(ec.SECP256R1())
    identities = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri) for uri in uris])
    uses = x509.ExtendedKeyUsage(_USES[role])
    return _issue(_subject(name), key, issuer.subject, issuer_key, at, until, uses, identities)


def _read(authority: CertifiedKey) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    try:
        certificate = x509.load_pem_x509_certificate(authority.certificate)
        key = serialization.load_pem_private_key(authority.key, password=None)
    except (ValueError, TypeError) as error:
        raise SettingsError(f"the authority cannot be read: {error}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
        raise SettingsError("the authority's key and certificate do not belong together")
    return certificate, key


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])


def _issue(
    subject: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    issuer: x509.Name,
    issuer_key: ec.EllipticCurvePrivateKey,
    at: datetime,
    until: datetime,
    *extensions: x509.ExtensionType,
    is_authority: bool = False,
) -> CertifiedKey:
    builder = x509.CertificateBuilder(subject_name=subject, issuer_name=issuer, public_key=key.public_key())
    builder = builder.serial_number(x509.random_serial_number())
    builder = builder.not_valid_before(at - CLOCK_TOLERANCE).not_valid_after(until)
    usage = x509.KeyUsage(
        digital_signature=not is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        encipher_only=False,
        decipher_only=False,
    )
    builder = builder.add_extension(usage, critical=True)
    constraints = x509.BasicConstraints(ca=is_authority, path_length=0 if is_authority else None)
    builder = builder.add_extension(constraints, critical=True)
    key_ids = (
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()),
    )
    for extension in (*key_ids, *extensions):
        builder = builder.add_extension(extension, critical=False)
    return CertifiedKey(
        builder.sign(issuer_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM),
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
    )


def _write(folder: Path, name: str, made: CertifiedKey) -> None:
    """Write ``<name>.pem`` and ``<name>.key``, and print their paths. After an error, the new certificate is deleted."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    keyfile = folder / f"{name}.key"
    certfile = folder / f"{name}.pem"
    _create(certfile, made.certificate)
    try:
        _create(keyfile, made.key)
    except SettingsError, OSError:
        certfile.unlink()
        raise
    sys.stdout.write(f"{certfile}\n{keyfile}\n")


def _create(path: Path, content: bytes) -> None:
    """Write a new file that only its owner can read."""
    try:
        with open(path, "xb", opener=partial(os.open, mode=0o600)) as file:
            file.write(content)
    except FileExistsError:
        raise SettingsError(f"{path} exists and is not overwritten: move it, or use another --out") from None
