"""The routes of ``meshmoe key``, which manage the API keys of the whole mesh."""

from __future__ import annotations

import msgspec
from starlette.requests import Request

from meshmoe.api.errors import JsonResponse
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.core.errors import RequestError
from meshmoe.network.admission_driver import AdmissionDriver
from meshmoe.node.node import Node


class NewKeyBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of ``POST /mesh/keys``. An ``admin`` key may also change models, and stop nodes."""

    name: str
    admin: bool = False


async def keys(request: Request) -> JsonResponse:
    """Answer ``GET`` and ``POST /mesh/keys``. Only the response to the latter contains the key itself."""
    if request.method == "POST":
        body = decode_json(await request.body(), NewKeyBody)
        return JsonResponse(await _keeper(request).new_key(body.name, is_admin=body.admin))
    return JsonResponse({"keys": _keeper(request).keys()})


async def one_key(request: Request) -> JsonResponse:
    """Answer ``DELETE /mesh/keys/{name}``."""
    await _keeper(request).revoke_key(request.path_params["name"])
    return JsonResponse({"revoked": True})


def _keeper(request: Request) -> AdmissionDriver:
    node: Node = request.app.state.service
    if node.settings.insecure:
        what = "anybody could add a key to an --insecure mesh, so it has none: use --api-key-file"
        raise RequestError(what, http_status=409)
    return node.keeper()
