"""Settings for clients on other machines: networks that are trusted for inference without an API key, and TLS.

Machines in a trusted network may not pull or delete models, or read the status or the metrics, so the web page still
needs the key. Their ``Host`` must be an IP address, a name without a dot, a name in ``.local``, ``.lan``, ``.internal``
or ``.home.arpa``, or the host of a ``--cors-origin``.

A page from a ``--cors-origin`` gets CORS headers, and needs the key if the node has one. On a node without a key,
``Host`` may also name that origin, or be ``host.docker.internal``.

The certificate and the key are PEM files, the key must not be encrypted, and a renewed certificate needs a restart.
"""

from __future__ import annotations

import ipaddress
import ssl
from collections.abc import Collection
from pathlib import Path
from typing import NoReturn

from meshmoe.core.errors import ConfigError
from meshmoe.core.files import decode_text
from meshmoe.core.messages import is_address

Network = ipaddress.IPv4Network | ipaddress.IPv6Network

_PRIVATE_DOMAINS = (".local", ".lan", ".internal", ".home.arpa")


def parse_network(text: str) -> Network:
    """Parse ``--trust-network``: a network such as ``192.168.1.0/24``, or one address.

    Raises:
        ConfigError: It is neither, or it includes every address.
    """
    try:
        network = ipaddress.ip_network(text.strip(), strict=False)
    except ValueError:
        raise ConfigError(f"--trust-network: {text!r} is not a network: write it like 192.168.1.0/24") from None
    if network.prefixlen == 0:
        raise ConfigError(f"--trust-network {text} would trust everybody: name your network, like 192.168.1.0/24")
    return network


def peer_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse the address of a connection's peer. A dual-stack socket reports IPv4 peers in IPv6 form."""
    address = ipaddress.ip_address(host.partition("%")[0])
    return getattr(address, "ipv4_mapped", None) or address


def is_trusted(host: str, networks: Collection[Network]) -> bool:
    """Return whether a connection's peer is in one of the networks."""
    return any(peer_address(host) in network for network in networks)


def is_private_name(name: str) -> bool:
    """Return whether a host is an address, or a name that nobody on the internet can point at this machine."""
    return is_address(name) or (bool(name) and ("." not in name or name.endswith(_PRIVATE_DOMAINS)))


def load_tls(certificate: Path | None, key: Path | None) -> ssl.SSLContext | None:
    """Load the server's PEM certificate chain and key, which may be in one file. Returns None if neither is given.

    Raises:
        ConfigError: A file is unreadable or not PEM, the key is encrypted, or the two do not belong together.
    """
    if certificate is None:
        if key is not None:
            raise ConfigError("--tls-key needs --tls-cert")
        return None
    key_flag = f"--tls-key {key}" if key is not None else f"--tls-cert {certificate}"
    _require_pem(certificate, f"--tls-cert {certificate}", "CERTIFICATE", "")
    _require_pem(key or certificate, key_flag, "PRIVATE KEY", "" if key else ", or name its file with --tls-key")

    def refuse_password() -> NoReturn:
        raise ConfigError(f"{key_flag}: the key is encrypted: decrypt it with `openssl pkey -in FILE -out NEW`")

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["http/1.1"])
    try:
        context.load_cert_chain(certificate, key, refuse_password)
    except ssl.SSLError as error:
        is_other = error.reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
        why = "the key belongs to another certificate" if is_other else f"OpenSSL rejects it ({error.reason or 'PEM'})"
        raise ConfigError(f"--tls-cert {certificate}: {why}: give a matching pair of plain PEM files") from None
    return context


def _require_pem(path: Path, where: str, kind: str, advice: str) -> None:
    try:
        text = decode_text(path.read_bytes())
    except OSError as error:
        raise ConfigError(f"{where}: cannot read it: {error.strerror}") from None
    except ValueError:
        text = ""
    if f"{kind}-----" not in text:
        raise ConfigError(f"{where}: there is no {kind.lower()} in PEM format: convert it with openssl{advice}")
