"""A private certificate authority for one cluster, and the credentials of each process.

A peer is known by its name, `coordinator`, `relay`, `worker-<i>` or `syncer-<i>`: its
certificate's common name and an alternative name. Clients verify that rather than an address, so a
worker may move, and the holder of another worker's certificate cannot impersonate it. `validity`
explains how a name's earlier certificates are distinguished from its current one.
"""

import hashlib
import ipaddress
import os
import re
import ssl
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cached_property, lru_cache
from pathlib import Path

import grpc
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from gossamer.cluster.net.addresses import is_loopback, split_address
from gossamer.cluster.net.local_users import can_tell_users
from gossamer.cluster.net.validity import (
    AUTHORITY,
    ENDS_SOON,
    edition_in,
    host_name,
    read_editions,
    write_editions,
)
from gossamer.cluster.outcome import is_supervised
from gossamer.core.checks import CERTIFICATES_MAX, SYNCERS_MAX, check_limit
from gossamer.core.files.atomic import write_atomically
from gossamer.core.files.text_files import read_text
from gossamer.core.shell import gossamer_command
from gossamer.errors import ConfigError
from gossamer.notices import notify

COORDINATOR = "coordinator"
RELAY_NAME = "relay"
SITES_NAME = "sites"  # of the owner of all sites, whose machines ask for places
VALID_FOR = timedelta(days=365)
_CLOCK_SKEW = timedelta(hours=1)
_REVOCABLE = re.compile(r"(worker|syncer)-(0|[1-9][0-9]*)|relay|sites")
_HOST = re.compile(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*")


def worker_name(worker: int) -> str:
    """Return the name in a worker's certificate."""
    return f"worker-{worker}"


def peer_name(peer_id: int, num_workers: int | None = None, num_syncers: int | None = None) -> str:
    """Return the certificate name for a peer id; the ids after the workers' are syncers.

    Args:
        num_workers: the planned number of workers; None: all peers are workers.
        num_syncers: the syncer count of the run, after whose ids more workers may follow; None:
            none do.
    """
    if num_workers is None or peer_id < num_workers:
        return worker_name(peer_id)
    if num_syncers is not None and peer_id >= num_workers + num_syncers:
        return worker_name(peer_id)
    return f"syncer-{peer_id - num_workers}"


def describe_peer(peer_id: int, num_workers: int, num_syncers: int) -> str:
    """Return a peer's name for messages, such as "syncer 0"."""
    return label_of(peer_name(peer_id, num_workers, num_syncers))


def label_of(name: str) -> str:
    """Return a certificate's name as messages write it."""
    return name.replace("-", " ")


def peer_id_of(name: str, num_workers: int, num_syncers: int | None = None) -> int | None:
    """Return the peer id for a certificate name; None unless it is a worker's or a syncer's."""
    role, _, index = name.partition("-")
    if not (index.isascii() and index.isdigit()):
        return None
    if role == "syncer":
        return num_workers + int(index)
    if role != "worker" or peer_name(int(index), num_workers, num_syncers) != name:
        return None
    return int(index)


# ------------------------------------------------------------------------------------------ issuing


def issue(
    folder: Path,
    num_workers: int,
    hosts: Sequence[str] = (),
    *,
    extend: bool = False,
    num_syncers: int = 0,
    relay: bool = False,
    sites: bool = False,
) -> list[Path]:
    """Write an authority, and a certificate for the coordinator, each worker and each syncer.

    Args:
        folder: where `ca.pem`, `ca-key.pem`, `NAME.pem` and `NAME-key.pem` go; keys are readable by
            their owner only.
        num_workers: certificates for workers 0 .. num_workers - 1.
        hosts: further names and addresses to put into every certificate.
        num_syncers: certificates for syncers 0 .. num_syncers - 1.
        relay: a certificate for `gossamer relay`.
        sites: a certificate for a shared `site.json`.
        extend: keep the keys and certificates that are there, write the missing ones, and renew
            all that end soon. Renewed and old ones trust each other, so that the machines
            of a run can get them one after the other.

    Returns the files written. Raises `ConfigError` where it would overwrite one.
    """
    if num_workers < 1:
        raise ConfigError(f"the number of workers must be 1 or more, got {num_workers}")
    if num_syncers < 0:
        raise ConfigError(f"the number of syncers must be 0 or more, got {num_syncers}")
    check_limit(num_workers, CERTIFICATES_MAX, "--workers: certificates of workers")
    check_limit(num_syncers, SYNCERS_MAX, "--syncers: syncers")
    peer_ids = range(num_workers + num_syncers)
    names = [COORDINATOR, *(peer_name(peer_id, num_workers) for peer_id in peer_ids)]
    alternatives = [_alternative(host) for host in hosts]
    present = sorted(p.name for p in folder.glob("*.pem")) if folder.is_dir() else []
    names += [RELAY_NAME] if relay else []
    names += [SITES_NAME] if sites else []
    if present and not extend:
        raise ConfigError(
            f"{folder} holds certificates already ({present[0]}, ...); give an empty folder, or "
            f"--extend to add what is missing"
        )
    if extend and not {"ca.pem", "ca-key.pem"} <= set(present):
        raise ConfigError(f"--extend needs the run's ca.pem and ca-key.pem, which {folder} lacks")
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        raise ConfigError(f"cannot make the folder {folder}: {error.strerror}") from None
    written: list[Path] = []
    editions: dict[str, int] = {}
    if extend:
        authority, key = _load_authority(folder)
        editions = read_editions(folder, _authority_id(authority))
        stems = [name.removesuffix(".pem") for name in present]
        existing = [s for s in stems if s in ("ca", COORDINATOR) or _REVOCABLE.fullmatch(s)]
        written += _renew([folder / f"{name}.pem" for name in existing], authority, key)
        names = [name for name in names if name not in existing]
    else:
        key = ec.generate_private_key(ec.SECP256R1())
        authority = _authority(key)
        written += _write(folder, "ca", authority, key)
    for name in names:
        own_key = ec.generate_private_key(ec.SECP256R1())
        edition = editions.get(name, 0)
        certificate = _certificate(name, own_key, authority, key, alternatives, edition=edition)
        written += _write(folder, name, certificate, own_key)
    return written


def check_revocable(names: Sequence[str]) -> None:
    """Raise `ConfigError` for a name that is not a worker's, a syncer's or the relay's."""
    for name in names:
        if name in (COORDINATOR, "ca"):
            raise ConfigError(
                f"{name} cannot be revoked, as all processes rely on it; stop the run, make new "
                f"certificates in an empty folder, and start all processes again with those"
            )
        if not _REVOCABLE.fullmatch(name):
            raise ConfigError(f"--revoke takes a name such as worker-3 or syncer-0, got {name!r}")


def revoke(folder: Path, names: Sequence[str], hosts: Sequence[str] = ()) -> list[Path]:
    """Revoke all certificates that these names have had, and write a new one for each.

    Args:
        folder: the folder that has `ca-key.pem`; the revoked certificates need not be there.
        hosts: as in `issue`; by default those of the certificate that is replaced.

    Returns the files written, the list of revocations first. Raises `ConfigError`.
    """
    check_revocable(names)
    given = [_alternative(host) for host in hosts]
    if not (folder / "ca-key.pem").is_file():
        raise ConfigError(f"{folder} has no ca-key.pem; revoke where the certificates were made")
    authority, key = _load_authority(folder)
    editions = read_editions(folder, _authority_id(authority))
    replacements = {}
    for name in dict.fromkeys(names):
        path = folder / f"{name}.pem"
        alternatives = given
        # By the clock, so that the edition is new even if the list was lost.
        edition = max(int(datetime.now(UTC).timestamp()), editions.get(name, 0) + 1)
        if path.exists():
            old = _load_certificate(path)
            edition = max(edition, _edition(old) + 1)
            own = [x509.DNSName(name), x509.DNSName(host_name(name, _edition(old)))]
            alternatives = given or [other for other in _alternatives(old) if other not in own]
        editions[name] = edition
        own_key = ec.generate_private_key(ec.SECP256R1())
        certificate = _certificate(name, own_key, authority, key, alternatives, edition=edition)
        replacements[name] = certificate, own_key
    written = [write_editions(folder, _authority_id(authority), editions)]
    for name, (certificate, own_key) in replacements.items():
        (folder / f"{name}.pem").unlink(missing_ok=True)
        (folder / f"{name}-key.pem").unlink(missing_ok=True)
        written += _write(folder, name, certificate, own_key)
    return written


def _load_authority(folder: Path) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    authority = _load_certificate(folder / "ca.pem")
    key = _load_key(folder / "ca-key.pem")
    if authority.public_key() != key.public_key():
        raise ConfigError(
            f"{folder / 'ca-key.pem'} is not the key of {folder / 'ca.pem'}: what it signs "
            f"would be refused; take both from one place"
        )
    return authority, key


def _authority_id(authority: x509.Certificate) -> str:
    """Return a digest of the authority's key, which a renewal keeps."""
    key = authority.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return hashlib.sha256(key).hexdigest()


def _how_to_issue(folder: Path) -> str:
    """Return how to get a certificate that is missing in `folder`."""
    extend = ["--extend"] if (folder / "ca-key.pem").is_file() else []
    if (folder / "ca.pem").is_file() and not extend:
        return "copy it from the folder where the run's certificates were made"
    command = gossamer_command("certs", "--out", folder, "--workers", "8", *extend)
    return f"make certificates (here for 8 workers) with: {command}"


def protected_address(address: str, credentials: Credentials | None) -> tuple[str, int]:
    """Return host and port to listen at or connect to.

    Without `credentials`, raises `ConfigError` unless the rule of `local_users` can protect it.
    """
    host, port = split_address(address)
    if credentials is not None or is_private(host):
        return host, port
    problem = (
        f"this system cannot keep its other users away from {address} without certificates"
        if is_loopback(host)
        else f"{address} is not on this machine alone, and without certificates nothing is sent "
        f"over a network"
    )
    raise ConfigError(
        f"{problem}; name their folder (--certs DIR, or `certificates=` of `gossamer.join`), or "
        f"{_how_to_issue(Path('certs'))}"
    )


def is_private(host: str) -> bool:
    """Return whether a server at `host` can tell this user from others without certificates."""
    return is_loopback(host) and can_tell_users()


def _how_to_renew(path: Path) -> str:
    if is_supervised():
        return "renew the site files with `gossamer prepare --out DIR`, and copy them again"
    command = gossamer_command("certs", "--out", path.parent, "--workers", "8", "--extend")
    return (
        f"copy a new {path.name} and ca.pem here, after renewing them where ca-key.pem is (here "
        f"for 8 workers) with: {command}"
    )


def _alternative(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        pass
    # A last part of digits only would be an address, and that is a mistyped one.
    if not _HOST.fullmatch(host) or host.rpartition(".")[2].isdigit():
        raise ConfigError(f"a host name or an address is wanted, got {host!r}")
    return x509.DNSName(host)


def _name(common_name: str) -> x509.Name:
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, "Gossamer"),
            x509.NameAttribute(NameOID.COMMON_NAME, common_name),
        ]
    )


def _builder(
    subject: x509.Name, issuer: x509.Name, key: CertificatePublicKeyTypes
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + VALID_FOR)
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _authority(key: ec.EllipticCurvePrivateKey) -> x509.Certificate:
    # The serial number in the name keeps two clusters' authorities apart in error messages.
    name = _name(f"Gossamer cluster {x509.random_serial_number() % 16**8:08x}")
    public = key.public_key()
    return (
        _builder(name, name, public)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .sign(key, hashes.SHA256())
    )


def _certificate(
    name: str,
    key: ec.EllipticCurvePrivateKey,
    authority: x509.Certificate,
    authority_key: ec.EllipticCurvePrivateKey,
    alternatives: Sequence[x509.GeneralName],
    *,
    edition: int,
) -> x509.Certificate:
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    issuer_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key())
    own_key = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    hosts = dict.fromkeys([name, host_name(name, edition)])
    names = x509.SubjectAlternativeName([*map(x509.DNSName, hosts), *alternatives])
    return (
        _builder(_name(name), authority.subject, key.public_key())
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(names, critical=False)
        .add_extension(own_key, critical=False)
        .add_extension(issuer_key, critical=False)
        .sign(authority_key, hashes.SHA256())
    )


def _renew(
    paths: Sequence[Path], authority: x509.Certificate, key: ec.EllipticCurvePrivateKey
) -> list[Path]:
    """Replace certificates that end soon, and return their files. Keys and names stay."""
    renewed = []
    for path in paths:
        old = _load_certificate(path)
        if _ends_soon(old, datetime.now(UTC)):
            new = _builder(old.subject, authority.subject, old.public_key())
            for extension in old.extensions:
                new = new.add_extension(extension.value, critical=extension.critical)
            signed = new.sign(key, hashes.SHA256())
            write_atomically(path, signed.public_bytes(serialization.Encoding.PEM))
            renewed.append(path)
    return renewed


def _ends_soon(certificate: x509.Certificate, now: datetime) -> bool:
    return certificate.not_valid_after_utc - now < ENDS_SOON


def _write(
    folder: Path, name: str, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey
) -> list[Path]:
    files = [folder / f"{name}-key.pem", folder / f"{name}.pem"]
    _write_new(files[0], _encoded(key), 0o600)
    _write_new(files[1], certificate.public_bytes(serialization.Encoding.PEM), 0o644)
    return files


def _encoded(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


def _write_new(path: Path, content: bytes, mode: int) -> None:
    """Create a file with `mode`: never overwrite one, and never expose a key even for a moment."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    except FileExistsError:  # of a pair that was half made
        raise ConfigError(
            f"{path} is there already, and is not overwritten; take it away"
        ) from None
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)


# ------------------------------------------------------------------------------------------ loading


@dataclass(frozen=True)
class Credentials:
    """The certificate of a process, and the authority that it trusts.

    Args:
        name: `coordinator`, `relay`, `worker-<i>` or `syncer-<i>`.
        ca: the authority's certificate, PEM.
        certificate, key: this process's own, PEM.
        folder: the folder from which they were read.
    """

    name: str
    ca: bytes
    certificate: bytes
    key: bytes = field(repr=False)
    folder: Path | None = field(default=None, compare=False)

    @classmethod
    def load(cls, folder: Path | str, name: str, *, now: datetime | None = None) -> Credentials:
        """Read and check `ca.pem`, `NAME.pem` and `NAME-key.pem` of a folder.

        Raises `ConfigError` where one is missing, damaged, expired or does not fit the others.
        """
        folder = Path(folder)
        now = now or datetime.now(UTC)
        authority = _load_certificate(folder / "ca.pem")
        own_path, key_path = folder / f"{name}.pem", folder / f"{name}-key.pem"
        own = _load_certificate(own_path)
        key = _load_key(key_path)
        _check_validity(authority, folder / "ca.pem", now)
        _check_validity(own, own_path, now)
        try:
            own.verify_directly_issued_by(authority)
        except InvalidSignature, ValueError, TypeError:
            raise ConfigError(
                f"{own_path} was not issued by the authority in {folder / 'ca.pem'}; take both "
                f"from the same folder"
            ) from None
        if own.public_key() != key.public_key():
            raise ConfigError(f"{key_path} is not the key of {own_path}; take both from one place")
        if common_name(own) != name:
            raise ConfigError(f"{own_path} is for {common_name(own)!r}, not {name!r}")
        for certificate, path in (authority, folder / "ca.pem"), (own, own_path):
            if _ends_soon(certificate, now):
                left = certificate.not_valid_after_utc - now
                notify(
                    "certificate_expires",
                    f"{path} expires in {left.days} days; {_how_to_renew(own_path)}",
                )
                break
        if key_path.stat().st_mode & 0o077:
            notify("key_readable", f"{key_path} can be read by others; `chmod 600` it")
        pem = serialization.Encoding.PEM
        return cls(name, authority.public_bytes(pem), own.public_bytes(pem), _encoded(key), folder)

    @property
    def authority(self) -> str:
        """Return the identity of the authority."""
        return _authority_id(x509.load_pem_x509_certificate(self.ca))

    @property
    def owner(self) -> str:
        """Return the authority's short name, by which a bucket knows its run."""
        return self.authority[:8]

    @cached_property
    def ends(self) -> dict[str, datetime]:
        """Return when the authority's certificate and this one expire, by holder."""
        return {AUTHORITY: identity_of(self.ca).end, self.name: identity_of(self.certificate).end}

    def for_server(self) -> grpc.ServerCredentials:
        """Return credentials to listen with; peers need a certificate of the same authority."""
        return grpc.ssl_server_credentials(
            [(self.key, self.certificate)], root_certificates=self.ca, require_client_auth=True
        )

    def for_channel(self) -> grpc.ChannelCredentials:
        """Return credentials to connect with."""
        return grpc.ssl_channel_credentials(self.ca, self.key, self.certificate)

    def for_socket(self, *, accepts: bool) -> ssl.SSLContext:
        """Return the same for Python's own TLS, to listen or to connect with. Raises `OSError`."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if accepts else ssl.PROTOCOL_TLS_CLIENT)
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=self.ca.decode())
        with tempfile.TemporaryDirectory() as folder:  # which nobody else can read
            path = Path(folder) / "own.pem"
            _write_new(path, self.key + b"\n" + self.certificate, 0o600)
            context.load_cert_chain(path)
        return context


@dataclass(frozen=True)
class Identity:
    """The name, the edition (see `validity`) and the time of expiry in a certificate."""

    name: str
    edition: int
    end: datetime


@lru_cache(maxsize=4096)  # asked for each message
def identity_of(pem: bytes) -> Identity:
    """Return the identity in a certificate that was verified."""
    certificate = x509.load_pem_x509_certificate(pem)
    end = certificate.not_valid_after_utc
    return Identity(common_name(certificate), _edition(certificate), end)


def _alternatives(certificate: x509.Certificate) -> list[x509.GeneralName]:
    values = (extension.value for extension in certificate.extensions)
    return [name for v in values if isinstance(v, x509.SubjectAlternativeName) for name in v]


def _edition(certificate: x509.Certificate) -> int:
    hosts = [name.value for name in _alternatives(certificate) if isinstance(name, x509.DNSName)]
    return max((edition_in(host, common_name(certificate)) for host in hosts), default=0)


def common_name(certificate: x509.Certificate) -> str:
    """Return the common name of a certificate; empty if it has none."""
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[0].value) if names else ""


def _load_certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(read_text(path).encode())
    except OSError as error:
        advice = f"; {_how_to_issue(path.parent)}" if isinstance(error, FileNotFoundError) else ""
        raise ConfigError(f"cannot read the certificate {path}: {error.strerror}{advice}") from None
    except ValueError:
        raise ConfigError(f"{path} is not a certificate in PEM form") from None


def _load_key(path: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(read_text(path).encode(), password=None)
    except OSError as error:
        raise ConfigError(f"cannot read the key {path}: {error.strerror}") from None
    except ValueError, TypeError:
        raise ConfigError(f"{path} is not a key in PEM form without a password") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ConfigError(
            f"{path} is not an elliptic-curve key; use those that `gossamer certs` makes"
        )
    return key


def _check_validity(certificate: x509.Certificate, path: Path, now: datetime) -> None:
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if now > end:
        raise ConfigError(f"{path} expired on {end:%Y-%m-%d}; {_how_to_renew(path)}")
    if now < start:
        raise ConfigError(
            f"{path} is not valid before {start:%Y-%m-%d %H:%M} UTC; is this machine's clock right?"
        )


def certified_worker(folder: Path, role: str = "worker") -> int:
    """Return the index in the only certificate of a role in a folder. Raises `ConfigError`.

    Args:
        role: "worker" or "syncer".
    """
    found = sorted(p.stem for p in folder.glob(f"{role}-*.pem") if not p.stem.endswith("-key"))
    if len(found) != 1:
        raise ConfigError(
            f"{folder} holds the certificates of {len(found)} {role}s; say which of them this "
            f"process is (--index)"
        )
    index = found[0].removeprefix(f"{role}-")
    if not index.isdigit():
        raise ConfigError(f"{folder / found[0]}.pem is not the certificate of a {role}")
    return int(index)


def own_credentials(
    folder: Path | None, index: int | None, role: str = "worker"
) -> tuple[int | None, Credentials | None]:
    """Return a process's index (by default its certificate's) and its credentials from `folder`.

    Raises `ConfigError`.
    """
    if folder is None:
        return index, None
    index = certified_worker(folder, role) if index is None else index
    return index, Credentials.load(folder, f"{role}-{index}")
