"""``/api/pull`` and ``/api/delete``: Ollama's routes that change the models on this machine's disk.

- A pull runs ``meshmoe pull`` on the node that receives it, with that node's ``$HF_ENDPOINT`` and ``$HF_TOKEN``.
  It runs no code from the repository.
- ``[hf.co/]OWNER/NAME[:TAG][@REVISION]``, the recommended models and those of Ollama's registry can be downloaded.
  Other hosts are refused.
- Over TCP, both routes need an administrator's key, or ``--allow-pull`` and a client on loopback.
- A delete unloads the model, and then does what ``meshmoe rm`` does. It is refused for the mesh's model, for
  another node's model, for a ``--local-model`` or another program's, and while it is answering requests.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from hashlib import sha256
from typing import Any

import trio
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp

from meshmoe.api.callers import Permission, caller_of
from meshmoe.api.errors import JsonResponse
from meshmoe.api.models import registry_of
from meshmoe.api.ollama_models import NamedModel
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.api.streaming import (
    SILENCE_S_MAX,
    ProgressLines,
    progress_response,
    while_wanted,
)
from meshmoe.core.errors import NotReadyError, OverloadedError, RequestError
from meshmoe.library.inventory import list_models
from meshmoe.library.matching import NAME_CHARS_MAX, Match, is_among, is_default, resolve, without_host
from meshmoe.library.places import copies_in, list_copies
from meshmoe.library.recommended import full_name, recommended_as, recommended_model
from meshmoe.library.removal import remove_created, remove_model
from meshmoe.model.files.names import HubName
from meshmoe.node.local.directory import Selection
from meshmoe.node.local.download import DownloadProgress, download, pullable_name
from meshmoe.node.local.registry import ModelRegistry
from meshmoe.state.settings import NodeSettings
from meshmoe.tasks import open_service_nursery

_DOWNLOADS_MAX = 3
"""The most downloads at once. Each is a process that takes about 400 MB."""

_SUCCESS = {"status": "success"}

_NOT_OURS = {
    "ollama": "belongs to Ollama, whose files meshmoe never changes: delete it there",
    "lm studio": "belongs to LM Studio, whose files meshmoe never changes: delete it there",
    "hub cache": "is in Hugging Face's cache, whose files meshmoe never changes: delete it with `hf cache rm`",
    "served": "was given by its path or with --local-model, so it is not deleted: remove it yourself",
}


async def pull(request: Request) -> ASGIApp:
    """Answer ``POST /api/pull``: download or update a model from the hub.

    Clients pull a model before they use it. So a pull succeeds at once, and needs no permission, if it names the mesh's
    model, or if it names an available model and cannot start a download.
    """
    body = decode_json(await request.body(), NamedModel)
    registry = registry_of(request)
    name = pullable_name(body.named)
    try:
        selection = await registry.select(body.named)
    except RequestError as error:
        if name is None and error.code == "model_not_found":
            raise _not_on_hub(body.named) from None
        if name is None:
            raise
        selection = None
    except NotReadyError:
        if name is None or not (registry.mesh.model_name or registry.has_only_unshared):
            raise
        selection = None  # the node that has the model is unavailable, so this one needs its own copy
    if name is None or (selection is not None and _needs_no_download(body.named, name, selection, registry)):
        return JsonResponse(_SUCCESS)
    is_available = selection is not None and is_among(str(name), [selection.listed_name])
    try:
        settings = _require_permission(request, "download")
    except RequestError:
        if is_available or (selection is not None and "/" not in body.named):
            return JsonResponse(_SUCCESS)
        raise
    if settings.models_dir is None or settings.local_memory_bytes == 0:
        advice = "pull on another node, or run `meshmoe pull NAME` on its machine"
        raise RequestError(f"this node runs no local models: {advice}", http_status=409)
    if selection is not None and is_available:
        name = pullable_name(selection.listed_name) or name  # its spelling, so that no second copy is made
    model = recommended_model(body.named)
    wanted = str(name) if model is None else model.name  # which lists then show
    if body.stream is False:
        warnings = {}

        async def note(progress: DownloadProgress) -> None:
            if progress.activity.startswith("warning: "):
                warnings["warning"] = progress.activity.removeprefix("warning: ")
            await trio.lowlevel.checkpoint()

        await _pull(request, wanted, note)
        return JsonResponse(_SUCCESS | warnings)
    _require_free(request, wanted)  # Once the stream has begun, a refusal has no status.
    return progress_response(partial(_pull_with_progress, request, wanted))


def _needs_no_download(asked: str, name: HubName, selection: Selection, registry: ModelRegistry) -> bool:
    """Return whether a pull of ``name`` is satisfied by the model that its text already selects."""
    entry = selection.preset
    if entry is not None and entry.created is not None:
        # The registry's model of that name replaces it, as in Ollama. But there, OWNER/NAME never means Hugging Face.
        return not name.is_in_library and without_host(asked) == asked.strip()
    if selection.is_mesh_model and is_among(asked, [selection.listed_name]):
        return True
    names = registry.mesh_names() if selection.is_mesh_model else [selection.name]
    if is_among(str(name), names):
        return selection.is_mesh_model  # any other download is updated
    if is_among(asked, names):  # Ollama's own download, or a name that the user has given to a model
        return True
    if recommended_as(str(name)) is not None:
        return False
    is_other_tag = any(is_among(asked, [one.partition(":")[0]]) and ":" in one for one in names)
    return not is_other_tag if name.is_in_library else selection.is_mesh_model


def _not_on_hub(name: str) -> RequestError:
    return RequestError(
        f"the model {name[:NAME_CHARS_MAX]!r} does not exist here, and cannot be pulled: give a name from Ollama's "
        "library, or hf.co/OWNER/NAME[:TAG], such as hf.co/unsloth/Qwen3-4B-GGUF:Q4_K_M",
        param="model",
        code="model_not_found",
        http_status=404,
    )


def _require_free(request: Request, name: str) -> None:
    downloads: dict[str, str] = request.app.state.downloads
    if full_name(name).lower() in downloads:
        raise RequestError(f"{name} is being downloaded already: wait for that pull to end", http_status=409)
    if len(downloads) >= _DOWNLOADS_MAX:
        raise OverloadedError(f"{_DOWNLOADS_MAX} models are being downloaded already: try again when one is complete")


async def _pull(request: Request, name: str, report: Callable[[DownloadProgress], Awaitable[None]]) -> None:
    _require_free(request, name)
    downloads: dict[str, str] = request.app.state.downloads
    key = full_name(name).lower()
    downloads[key] = name
    try:
        await while_wanted(request, partial(download, name, report, request.app.state.service.settings.socket_path))
    finally:
        del downloads[key]
    await registry_of(request).refresh()


async def _pull_with_progress(request: Request, name: str, lines: ProgressLines) -> None:
    latest: dict[str, Any] = {"status": "pulling manifest"}

    async def report(progress: DownloadProgress) -> None:
        nonlocal latest
        # Ollama's clients draw one bar for each digest.
        digest = sha256(f"{name} {progress.activity}".encode()).hexdigest()
        counts = {"total": progress.total_bytes, "completed": progress.done_bytes}
        latest = {"status": progress.activity}
        if progress.activity == "fetching":
            latest = {"status": f"pulling {digest[:12]}", "digest": f"sha256:{digest}", **counts}
        await lines.send_line(latest)

    async def repeat_latest() -> None:
        while True:
            await lines.send_line(latest)
            await trio.sleep(SILENCE_S_MAX)

    async with open_service_nursery() as nursery:
        nursery.start_soon(repeat_latest)
        await _pull(request, name, report)
    await lines.send_line(_SUCCESS, more=False)


async def delete(request: Request) -> Response:
    """Answer ``DELETE /api/delete``: unload a downloaded or created model of this node and delete its files."""
    name = decode_json(await request.body(), NamedModel).named
    if not name:
        raise RequestError("model is missing", param="model", code="missing_required_parameter")
    settings = _require_permission(request, "delete")
    async with registry_of(request).changing:
        return await _delete(request, name, settings)


async def _delete(request: Request, name: str, settings: NodeSettings) -> Response:
    registry = registry_of(request)
    found = resolve(name, await trio.to_thread.run_sync(copies_in, settings.models_dir), Match.FULL)
    if found is not None and found.created is not None:
        await trio.to_thread.run_sync(remove_created, settings.models_dir, found.name)
        await registry.refresh()
        return Response()
    if not is_among(name, registry.mesh_names()) and await trio.to_thread.run_sync(_is_leftover, name):
        if full_name(name).lower() in request.app.state.downloads:
            raise RequestError(f"{name} is being downloaded: end that first", param="model", http_status=409)
        await trio.to_thread.run_sync(remove_model, name, settings.state_dir)
        return Response()
    selection = await registry.select(name)
    wanted = pullable_name(name)
    is_exact = wanted is None or is_among(str(wanted), [selection.name]) or is_among(name, [selection.name])
    if wanted is not None and recommended_as(str(wanted)) is not None and not is_exact:
        why = f"is only similar to {name}: give its own name to delete it"
    elif selection.is_mesh_model:
        why = "is the mesh's model: stop sharing it with `meshmoe model unshare NAME` first"
    elif is_default(name) or is_among(name, registry.mesh.model_aliases):
        why = f"is only what {name!r} means at present: give its own name to delete it"
    elif selection.entry is None:
        why = f"is on node {selection.peers[0]}: delete it there"
    elif selection.entry.place in _NOT_OURS:
        why = _NOT_OURS[selection.entry.place]
    elif not await registry.table.unload(selection.entry.weights):
        why = "is answering requests: try again when they have finished"
    else:
        await trio.to_thread.run_sync(remove_model, selection.name, settings.state_dir)
        await registry.refresh()
        return Response()
    raise RequestError(f"{selection.name} {why}", param="model", http_status=409)


def _is_leftover(name: str) -> bool:
    """Return whether all that this machine has of a model is an interrupted download, or weights from peers."""
    rows = list_models(None, list_copies())
    return any(row.full_name == name and (row.is_interrupted or row.place == "peers") for row in rows)


def may_change_models(request: Request) -> bool:
    """Return whether a request may download, delete or switch models."""
    return caller_of(request).permission >= Permission.CHANGE_MODELS


def _require_permission(request: Request, verb: str) -> NodeSettings:
    """Return the node's settings if the request `may_change_models`. Raises `RequestError`."""
    caller_of(request).require(Permission.CHANGE_MODELS, f"a request to {verb} a model")
    return registry_of(request).host.settings
