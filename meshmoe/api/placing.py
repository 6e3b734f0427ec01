"""``POST /mesh/place``: says where a model would run, so that ``meshmoe run`` and the page can ask before a switch.

It loads nothing, and switches nothing. No other request switches a mesh either, except ``POST /mesh/model``.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Annotated, Literal

import msgspec
import trio
from msgspec import Meta
from starlette.requests import Request

from meshmoe.api.callers import Permission, caller_of
from meshmoe.api.errors import JsonResponse
from meshmoe.api.models import registry_of
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.core.errors import CheckpointError, RequestError
from meshmoe.core.units import format_size
from meshmoe.library.choosing import outline_of
from meshmoe.library.matching import Match, resolve
from meshmoe.library.mesh_fit import running_fit
from meshmoe.library.needs import needs_of
from meshmoe.library.recommended import recommended_model, require_hub_name
from meshmoe.memory.needs import ModelNeeds
from meshmoe.model.store.partial import open_model
from meshmoe.node.local.catalog import has_files
from meshmoe.node.local.directory import Selection
from meshmoe.node.node import Node
from meshmoe.node.switch.preparing import describe_on_hub


class PlaceBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request: the name of a listed or recommended ``model``, or a ``path``, which the node lists from then on.

    With ``download``, the name is one on the hub, where the node reads the model's headers.
    """

    model: Annotated[str, Meta(max_length=500)] = ""
    path: Annotated[str, Meta(max_length=4096, pattern=r"^[^\x00]*\Z")] = ""
    download: bool = False


class ModelPlace(msgspec.Struct):
    """The response.

    Attributes:
        model: The name for requests.
        place: It is the ``shared`` model, fits ``here``, or is on a ``peer``: a request is answered then. Otherwise
            it fits only the ``mesh``, in place of the shared model, or ``nowhere``.
        text: That in words, with the memory that is missing.
    """

    model: str
    place: Literal["shared", "here", "peer", "mesh", "nowhere"]
    text: str


async def mesh_place(request: Request) -> JsonResponse:
    """Answer ``POST /mesh/place`` with a `ModelPlace`."""
    body = decode_json(await request.body(), PlaceBody)
    try:
        return JsonResponse(await _find_place(request, body))
    except CheckpointError as error:
        if not body.path:
            raise
        raise RequestError(str(error), param="path") from None


async def _find_place(request: Request, body: PlaceBody) -> ModelPlace:
    registry = registry_of(request)
    if body.path:
        caller_of(request).require(Permission.SOCKET, "giving a path")
    if body.path and (body.model or not Path(body.path).is_absolute()):
        raise RequestError("give either a model's name or an absolute path")
    node: Node = request.app.state.service
    if body.download:
        caller_of(request).require(Permission.CHANGE_MODELS, "looking a model up on the hub")
        describe = partial(describe_on_hub, node.settings, require_hub_name(body.model))
        described = await trio.to_thread.run_sync(describe, abandon_on_cancel=True)
        return await _place(node, body.model, described.needs, is_on_hub=True)
    if body.path and node.settings.local_memory_bytes == 0:
        return await _place(node, body.path, await _read_needs(node, Path(body.path)))
    name = await registry.add(Path(body.path)) if body.path else body.model
    try:
        selection = await registry.select(name)
    except RequestError as error:
        if error.code != "model_not_found":
            raise
        if (files := resolve(name, await registry.shareable(), Match.FULL, among=has_files)) is not None:
            return await _place(node, name, await _read_needs(node, files.path), is_offered=False)
        if (model := recommended_model(name)) is None:
            raise
        return await _place(node, name, outline_of(model).needs, is_on_hub=True)
    return await _place_selected(node, selection)


async def _place_selected(node: Node, selection: Selection) -> ModelPlace:
    name = selection.name
    entry = selection.entry
    if selection.is_mesh_model:
        return ModelPlace(name, "shared", f"{name} is shared by the mesh")
    on_peer = ModelPlace(name, "peer", f"{name} is on {', '.join(selection.peers)}")
    if entry is None:
        return on_peer
    if entry.kind != "generate" or not node.models.delays(selection):
        return ModelPlace(name, "here", f"{name} runs on this machine")
    found = await _place(node, name, await _read_needs(node, entry.path))
    return on_peer if found.place == "nowhere" and selection.peers else found


async def _read_needs(node: Node, path: Path) -> ModelNeeds:
    settings = node.settings

    def read() -> ModelNeeds:
        return needs_of(open_model(path, settings.cache_dir), settings.weights, settings.dtype)

    return await trio.to_thread.run_sync(read, abandon_on_cancel=True)


async def _place(
    node: Node, name: str, needs: ModelNeeds, *, is_offered: bool = True, is_on_hub: bool = False
) -> ModelPlace:
    """Decide for a model that is not loaded. One that ``is_offered`` can be named in a request to this node."""
    missing_bytes = await node.models.memory.missing_bytes(needs)
    is_offered = is_offered and node.settings.local_memory_bytes != 0
    if is_offered and not missing_bytes:
        return ModelPlace(name, "here", f"{name} fits this machine")
    status = node.status()
    here = f"lacks {format_size(missing_bytes)} of memory on this machine" if is_offered else "must be shared"
    fit = await trio.to_thread.run_sync(partial(running_fit, status, needs, is_on_hub=is_on_hub))
    is_other_place = not is_offered or status.model is not None or (fit is not None and len(status.peers) > 1)
    if fit is None or not is_other_place:
        return ModelPlace(name, "nowhere", f"{name} {here}")
    instead = "" if status.model is None else f" in place of {status.model.name}"
    return ModelPlace(name, "mesh" if fit.fits else "nowhere", f"{name} {here}; shared{instead}, it {fit}")
