"""The routes of ``meshmoe key``, which manage the API keys of the whole mesh, and that of ``meshmoe backup``."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress

import msgspec
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from meshmoe.api.callers import ANONYMOUS
from meshmoe.api.errors import JsonResponse
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.core.errors import RequestError
from meshmoe.network.admission_driver import AdmissionDriver, key_status
from meshmoe.node.node import Node


class NewKeyBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of ``POST /mesh/keys``. An ``admin`` key may also change models, and stop nodes."""

    name: str
    admin: bool = False


async def keys(request: Request) -> JsonResponse:
    """Answer ``GET`` and ``POST /mesh/keys``. Only the response to the latter contains the key itself."""
    keeper = _keeper(request)
    table = keeper.member_list.keys
    if request.method == "POST":
        body = decode_json(await request.body(), NewKeyBody)
        created = await keeper.new_key(body.name, is_admin=body.admin)
        return JsonResponse(replace(created, earlier_chats=await _chats_of(request, table.former_people(body.name))))
    await _open_chats(request)
    last_keys = {table.person_of(record): record for record in table.records if not record.is_erased}
    chats = {record.id: await _chats_of(request, [person]) for person, record in last_keys.items()}
    listed = [replace(key_status(one), chats=chats.get(one.id, {})) for one in table.records]
    browsers = []
    with suppress(RequestError):  # keys must be listed even if the chats cannot be read
        browsers = await request.app.state.people.guests()
    return JsonResponse({"keys": listed, "browsers": browsers})


async def one_key(request: Request) -> JsonResponse:
    """Answer ``DELETE /mesh/keys/{name}`` with the ``chats`` that stay, and ``PUT`` with a key in place of that one."""
    keeper = _keeper(request)
    name = request.path_params["name"]
    if request.method == "PUT":
        return JsonResponse(await keeper.replace_key(name))
    await keeper.revoke_key(name)
    return JsonResponse(
        {"revoked": True, "chats": await _chats_of(request, keeper.member_list.keys.people_named(name))}
    )


async def revoked_chats(request: Request) -> JsonResponse:
    """Answer ``POST`` and ``DELETE /mesh/keys/{name}/chats``: pass on, or erase, what a name's revoked keys have.

    The name ``anonymous`` means this node's chats that belong to no key. Those of one ``?browser=`` pass to the owner.
    The answer may have a ``warning``.
    """
    name = request.path_params["name"]
    people = request.app.state.people
    if name == ANONYMOUS.name:
        browser = request.query_params.get("browser", "")
        warning = await (people.inherit_guest(browser) if request.method == "POST" else people.erase_guests())
    else:
        keeper = _keeper(request)
        await (keeper.inherit(name) if request.method == "POST" else keeper.erase(name))
        warning = await people.apply_keys()
    return JsonResponse({"warning": warning} if warning else {})


async def state_directory(request: Request) -> Response:
    """Answer ``GET /mesh/state`` with the path of the node's state directory, which ``meshmoe backup`` reads."""
    node: Node = request.app.state.service
    return Response(os.fsencode(node.settings.state_dir.absolute()), media_type="application/octet-stream")


async def _chats_of(request: Request, people: Iterable[str]) -> dict[str, int]:
    """Count the chats of some people on each node."""
    await _open_chats(request)
    node: Node = request.app.state.service
    return node.usage.chats_of(people)


async def _open_chats(request: Request) -> None:
    with suppress(RequestError):  # a damaged file must not keep anybody from managing keys
        await request.app.state.chats.open()


def _keeper(request: Request) -> AdmissionDriver:
    node: Node = request.app.state.service
    if node.settings.insecure:
        what = "anybody could add a key to an --insecure mesh, so it has none: use --api-key-file"
        raise RequestError(what, http_status=409)
    return node.keeper()
