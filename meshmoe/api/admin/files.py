"""``POST /mesh/files``: lets ``meshmoe pull`` read another member's copy of a model through this node."""

from __future__ import annotations

from functools import partial

from starlette.requests import Request
from starlette.responses import Response

from meshmoe.api.errors import JsonResponse
from meshmoe.api.models import registry_of
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.api.streaming import while_wanted
from meshmoe.core.errors import NotReadyError
from meshmoe.core.ids import NodeId
from meshmoe.node.local.copying import FileRequest, ask_member, offers_of


async def member_files(request: Request) -> Response:
    """Answer a `FileRequest` with the members' offers, nearest first, or with the bytes that it asks for."""
    asked = decode_json(await request.body(), FileRequest)
    registry = registry_of(request)
    network = registry.host.network
    if network is None or registry.forwarding is None:
        raise NotReadyError("this node is not connected to its mesh: try again in a moment")
    if asked.node:
        data = await while_wanted(request, partial(ask_member, registry.forwarding, NodeId(asked.node), asked))
        return Response(data, media_type="application/octet-stream")
    peers = network.peers.nearest_first(network.peers.serving())
    return JsonResponse(await while_wanted(request, partial(offers_of, registry.forwarding, peers, asked.name)))
