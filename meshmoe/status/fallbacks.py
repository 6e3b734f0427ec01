"""The other nodes at which a client on this machine can continue a response, as ``GET /mesh/fallbacks`` lists them.

No node grants anything for this. A client uses a peer's socket or TCP port under the rules that hold for any client.

Any member can forge a peer's gossip, so an announced address alone is never used. A request goes to the machine at
which this node has authenticated the peer, or to a URL that is signed with the API key. A key goes only to such a URL.
"""

from __future__ import annotations

import hashlib
import hmac
import ipaddress
from collections.abc import Collection, Sequence
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from meshmoe.core.messages import is_address
from meshmoe.core.system import system

if TYPE_CHECKING:  # the client imports this module, and does without NumPy
    from meshmoe.mesh.gossip.values import ApiAccess

PATH = "/mesh/fallbacks"

_SIGNATURE_CHARS = 32


class Fallback(msgspec.Struct, frozen=True, omit_defaults=True):
    """Another node of the mesh.

    Attributes:
        node: Its name.
        address: The path of its socket, or its URL. Empty if a client on this machine cannot use it.
        reason: Why not.
        signatures: Empty if this machine needs no API key. Otherwise the URL may be used only with a key whose
            `url_signature` is among them.
        api_key: That key, if the node which was asked has the same one.
    """

    node: str
    address: str = ""
    reason: str = ""
    signatures: tuple[str, ...] = ()
    api_key: str = ""


@lru_cache(maxsize=8)
def _signing_key(api_key: str) -> bytes:
    # Members see signatures. scrypt makes it slow for them to test guesses of the key.
    return hashlib.scrypt(api_key.encode(errors="replace"), salt=b"meshmoe API address", n=1 << 14, r=8, p=1)


def url_signature(api_key: str, url: str) -> str:
    """Return the proof that a node which has the key has announced the URL as its own."""
    return hmac.new(_signing_key(api_key), url.encode(), "sha256").hexdigest()[:_SIGNATURE_CHARS]


def signed(access: ApiAccess, hosts: Sequence[str], api_key: str) -> ApiAccess:
    """Return a node's own ``access`` with a signature for each of its URLs. ``hosts`` are its addresses in the mesh."""
    urls = [_url(access, host) for host in (hosts if _is_wildcard(access.host) else [access.host])]
    return msgspec.structs.replace(access, signatures=tuple(url_signature(api_key, url) for url in urls))


def fallback_to(
    node: str,
    access: ApiAccess | None,
    host: str,
    announced_hosts: Sequence[str],
    own_hosts: Collection[str],
    own_key: str | None,
) -> Fallback:
    """Work out how a client on this machine reaches a peer.

    Args:
        node: The peer's name.
        access: What gossip says about its API.
        host: The host at which this node has an authenticated connection to it.
        announced_hosts: Its hosts according to gossip, best first.
        own_hosts: This machine's addresses.
        own_key: This node's API key.

    Raises:
        ValueError: ``access`` has an invalid address.
    """
    if access is None:
        return Fallback(node, reason="has not announced its API yet")
    is_here = host in own_hosts or _is_loopback(host)
    if is_here and _is_own_socket(access.socket_path):
        return Fallback(node, access.socket_path)
    if not access.port or (_is_loopback(access.host) and not is_here):
        advice = "start it with --http 0.0.0.0:11434, and --api-key-file or --trust-network"
        return Fallback(node, reason=f"has no API port that this machine can reach: {advice}")
    if _is_wildcard(access.host):
        api_host = host
        signed_url = _url(access, host if host in announced_hosts else announced_hosts[0])
    else:
        api_host = access.host
        signed_url = _url(access, api_host)
    if own_key and url_signature(own_key, signed_url) in access.signatures:
        return Fallback(node, signed_url, signatures=access.signatures, api_key=own_key)
    networks = [ipaddress.ip_network(network) for network in access.trusted_networks]
    is_trusted = any(ipaddress.ip_address(own) in network for own in own_hosts for network in networks)
    needs_no_key = is_trusted or (not access.has_key and _is_loopback(api_host))
    is_its_machine = api_host == host or (is_here and (api_host in own_hosts or _is_loopback(api_host)))
    if needs_no_key and is_its_machine:
        return Fallback(node, _url(access, api_host))
    if access.signatures:
        return Fallback(node, signed_url, signatures=access.signatures)
    if needs_no_key:
        advice = f"start it with --http 0.0.0.0:{access.port}, or name it with --node"
        return Fallback(node, reason=f"serves its API at another address than the mesh uses: {advice}")
    if access.has_key:
        return Fallback(node, reason="needs an API key, which an insecure mesh cannot verify: name it with --node")
    return Fallback(node, reason="does not trust this machine: add its network with --trust-network")


def local_url(access: ApiAccess) -> str:
    """Return the URL at which programs on a node's own machine reach its TCP port."""
    loopback = "::1" if ":" in access.host else "127.0.0.1"
    return _url(access, loopback if _is_wildcard(access.host) else access.host)


def _url(access: ApiAccess, host: str) -> str:
    return f"{'https' if access.has_tls else 'http'}://{f'[{host}]' if ':' in host else host}:{access.port}"


def _is_own_socket(text: str) -> bool:
    """Return whether a path is a file of this user alone. Another user's socket must not receive prompts."""
    path = Path(text)
    if not path.is_absolute() or path.drive.startswith("\\\\"):  # Windows would log in to a network share
        return False
    try:
        return system.is_private(path)
    except OSError:
        return False


def _is_wildcard(host: str) -> bool:
    return ipaddress.ip_address(host).is_unspecified


def _is_loopback(host: str) -> bool:
    return host == "localhost" or (is_address(host) and ipaddress.ip_address(host).is_loopback)
