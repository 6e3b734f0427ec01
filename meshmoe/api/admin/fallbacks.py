"""Tells local clients where the APIs are: this node's (``GET /mesh/address``) and its peers' (``/mesh/fallbacks``).

A client learns the other nodes' APIs from its own node, which has them from gossip. Because gossip can be forged,
a client uses an address only in these cases:

- Without a key, it is on the machine at which the node has an authenticated connection to that peer. A socket must also
  belong to this user alone.
- With a key, its scheme, host and port are signed with that key. The signature is an HMAC under a key derived with
  scrypt, which makes guessing slow. Use a random API key all the same, because members see the signatures. Nodes of an
  ``--insecure`` mesh sign nothing.

The node gives its own key to a client on its socket for this, whose user can read the key's file anyway. Do not expose
the socket through a proxy. Without TLS, whoever takes over a signed address receives the key.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path

from starlette.requests import Request

from meshmoe.api.errors import JsonResponse
from meshmoe.core.messages import Lane
from meshmoe.mesh.gossip.values import TRUSTED_NETWORKS_MAX, ApiAccess
from meshmoe.network.addresses import local_addresses
from meshmoe.node.node import Node
from meshmoe.status.fallbacks import Fallback, fallback_to, local_url, signed

_PATH_CHARS_MAX = 500


def announce_api(
    node: Node,
    socket_path: Path,
    http: tuple[str, int] | None,
    api_key: str | None,
    networks: Collection[object],
    *,
    has_tls: bool,
    needs_key: bool,
) -> None:
    """Have a node tell its peers where it serves its API, and to whom."""
    path = str(socket_path.absolute())
    host, port = http or ("", 0)
    access = ApiAccess(
        socket_path=path if path.isprintable() and len(path) <= _PATH_CHARS_MAX else "",
        host=host.partition("%")[0],
        port=port,
        has_tls=has_tls,
        has_key=needs_key,
        trusted_networks=tuple(map(str, networks))[:TRUSTED_NETWORKS_MAX],
    )

    def access_at(hosts: Sequence[str]) -> ApiAccess:
        # Anybody can read the gossip of an insecure mesh, so it carries nothing that is derived from the key.
        return signed(access, hosts, api_key) if api_key and port and not node.settings.insecure else access

    node.api_access = access_at


async def mesh_address(request: Request) -> JsonResponse:
    """Answer ``GET /mesh/address``, only on the socket. Its fields are empty if there is no TCP port or no key."""
    node: Node = request.app.state.service
    access = ApiAccess() if node.api_access is None else node.api_access(())
    return JsonResponse({"url": local_url(access) if access.port else "", "api_key": request.app.state.api_key or ""})


async def mesh_fallbacks(request: Request) -> JsonResponse:
    """Answer ``GET /mesh/fallbacks``, only on the socket: its user can read this node's API key anyway."""
    node: Node = request.app.state.service
    network = node.network
    found: list[Fallback] = []
    if network is None or not (peers := network.peers.serving()):
        return JsonResponse(found)
    own_hosts = [address.host for address in local_addresses()]
    own_key = request.app.state.api_key
    transport = network.messenger.transport
    for name, view in sorted(peers.items()):
        address = transport.address_of(name)
        if address is None or not transport.connected(name, Lane.CONTROL):  # another machine may have its address now
            found.append(Fallback(name, reason="is not connected"))
            continue
        host = address.rpartition(":")[0].strip("[]")
        assert view.info is not None  # Only peers that have introduced themselves are serving.
        try:
            found.append(fallback_to(name, view.info.api, host, view.info.endpoints.hosts, own_hosts, own_key))
        except ValueError:
            found.append(Fallback(name, reason="has announced an invalid address"))
    return JsonResponse(found)
