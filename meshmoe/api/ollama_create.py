"""``/api/create`` and ``/api/copy``: Ollama's routes that give an existing model another name and Modelfile.

- The source is any model of this node, or a shared one. Nothing is downloaded or converted, and the new model keeps
  its weights when the source is updated or deleted (`meshmoe.library.pinning`).
- As in Ollama, parameters and licenses are added to the source's, and a system prompt, template or messages replace the
  source's. ``FROM weights@NAME``, which ``/api/show`` writes, inherits none of them.
- A created model or a download of the same name is replaced, and any other model of this node is hidden. The name of a
  shared model, or of one that only another node has, is refused.
"""

from __future__ import annotations

import difflib
import json
import time
from typing import Any

import msgspec
import trio
from starlette.requests import Request
from starlette.responses import Response

from meshmoe.api.models import modelfile_for, offered_models, registry_of
from meshmoe.api.ollama_models import BARE_PREFIX, NamedModel, license_for
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.chat.defaults import Modelfile
from meshmoe.chat.errors import unsupported, wrong
from meshmoe.chat.formats.go_templates import check_nesting, jinja_of
from meshmoe.chat.formats.modelfile import PARAMETER_NAMES, check_modelfile, modelfile_in, parameters_of
from meshmoe.chat.formats.renderers import renderer_template
from meshmoe.core.errors import CheckpointError, MeshmoeError, RequestError
from meshmoe.core.files import model_path
from meshmoe.core.nesting import NestingError
from meshmoe.library.created import CreatedModel
from meshmoe.library.creating import name_for_created, save_created
from meshmoe.library.matching import Copy, Names, is_among
from meshmoe.library.removal import remove_created, remove_model
from meshmoe.model.files.ollama import SMALL_BYTES_MAX
from meshmoe.node.local.catalog import CatalogEntry
from meshmoe.node.local.directory import Selection
from meshmoe.state.settings import NodeSettings

_NAME_CHARS_MAX = 80

FILES_ADVICE = "only a model's name can follow FROM: list a file once with `meshmoe run PATH`, and then give its name"

_REFUSED = {
    "files": FILES_ADVICE,
    "adapters": "merge the adapter into the weights first",
    "draft_files": "start the node with --draft-model",
    "quantize": "pull the model in that quantization",
    "quantization": "pull the model in that quantization",
    "remote_host": "cloud models cannot be served",
    "modelfile": "send from, system, template, parameters and messages, as `ollama create` does",
    "path": "send from, system, template, parameters and messages, as `ollama create` does",
}
"""Fields that would need other weights, or that Ollama itself no longer reads, and what to do instead."""


class CreateBody(NamedModel):
    """Body of ``POST /api/create``. Calls are parsed as the template writes them."""

    source: str | None = msgspec.field(default=None, name="from")
    system: str | None = None
    template: str | None = None
    renderer: str | None = None
    license: str | list[str] | None = None
    parameters: dict[str, Any] | None = None
    messages: list[dict[str, Any]] | None = None


class CopyBody(msgspec.Struct):
    """Body of ``POST /api/copy``."""

    source: str
    destination: str


async def create(request: Request) -> Response:
    """Answer ``POST /api/create``. The one line of the response is also a whole stream."""
    data = await request.body()
    for field, value in decode_json(data, dict[str, Any]).items():
        if value and field in _REFUSED:
            raise unsupported(field, _REFUSED[field])
    body = decode_json(data, CreateBody)
    name = name_for_created(body.named, "model")
    await _store(request, name, body)
    media_type = "application/json" if body.stream is False else "application/x-ndjson"
    return Response(b'{"status":"success"}\n', media_type=media_type)


async def copy(request: Request) -> Response:
    """Answer ``POST /api/copy``."""
    body = decode_json(await request.body(), CopyBody)
    await _store(request, name_for_created(body.destination, "destination"), CreateBody(source=body.source))
    return Response()


def _check_template(template: str) -> None:
    try:
        check_nesting(template)
    except NestingError as error:
        raise wrong("template", f"{error}: flatten it") from None
    if jinja_of(template) is None:
        raise wrong("template", "it is not a Go template that meshmoe can translate: leave it out to keep the model's")


def _is_new(layer: str | None, inherited: str) -> bool:
    return bool(layer) and layer != inherited


def _check_changes(body: CreateBody, source: Modelfile) -> None:
    """Refuse the layers that could not be applied as they were written. An edited copy of the source's repeats some."""
    if len(msgspec.json.encode(body)) > SMALL_BYTES_MAX:
        raise RequestError(f"the Modelfile has more than {SMALL_BYTES_MAX} bytes: shorten it", http_status=413)
    if _is_new(body.template, source.template):
        _check_template(body.template or "")
    if body.renderer and body.renderer != source.renderer and renderer_template(body.renderer) is None:
        raise unsupported("renderer", "leave it out to keep the model's chat format")
    if _is_new(body.template, source.template) and _is_new(body.renderer, source.renderer):
        raise unsupported("template", "a renderer would replace it: leave one of them out")
    for name in sorted((body.parameters or {}).keys() - {*PARAMETER_NAMES, *parameters_of(source)}):
        similar = difflib.get_close_matches(name[:_NAME_CHARS_MAX].lower(), PARAMETER_NAMES, 1)
        advice = f"did you mean {similar[0]}?" if similar else "leave it out"
        raise wrong("parameters", f"Ollama has no parameter {name[:_NAME_CHARS_MAX]!r}: {advice}")
    if (body.parameters or {}).get("typical_p") not in (None, 1):
        raise unsupported("parameters.typical_p", "only 1 is supported here")
    for index, message in enumerate(body.messages or ()):
        for field in ("images", "tool_calls"):
            if message.get(field):
                raise unsupported(f"messages[{index}].{field}", "a Modelfile's messages have only text")


async def _store(request: Request, name: str, changes: CreateBody) -> None:
    """Store a model that has the layers of its source, except for the ``changes``."""
    registry = registry_of(request)
    settings = registry.host.settings
    if settings.models_dir is None or settings.local_memory_bytes == 0:
        raise RequestError("this node runs no local models: create the model on another node", http_status=409)
    if not changes.source:
        raise RequestError("the model to start from is missing: give its name", code="missing_required_parameter")
    async with registry.changing:
        replaced = await _download_named(request, name)
        source = await _source_of(request, await registry.select(changes.source.removeprefix(BARE_PREFIX)))
        _check_changes(changes, source.modelfile)
        model = _changed(source, name, changes)
        try:
            check_modelfile(model.modelfile)
        except CheckpointError as error:
            raise RequestError(f"the Modelfile is invalid: {error.__cause__}", code="invalid_value") from None
        if replaced is not None and not await registry.table.unload(replaced.weights):
            raise RequestError(f"{name} is answering requests: try again when they have finished", http_status=409)
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(_save, settings, model, replaced)
            await registry.refresh()


def _save(settings: NodeSettings, model: CreatedModel, replaced: CatalogEntry | None) -> None:
    """Store a model, and delete the download that has had its name. That keeps the name until it is gone."""
    assert settings.models_dir is not None
    save_created(settings.models_dir, model)
    if replaced is not None:
        try:
            remove_model(replaced.name, settings.state_dir)
        except MeshmoeError:
            remove_created(settings.models_dir, model.name)
            raise


async def _download_named(request: Request, name: str) -> CatalogEntry | None:
    """Return this node's download with a name. Raises `RequestError` if the name is not this node's to give."""
    registry = registry_of(request)
    for row in await offered_models(request):
        if not is_among(name, row.names) and Names([Copy("member", row.full_name)]).owner(name) is None:
            continue
        if row.shared is not None or row.nodes[0] != registry.host.settings.node:
            where = "the mesh" if row.shared is not None else f"node {row.nodes[0]}"
            raise RequestError(
                f"another model is already named {name}, on {where}: choose another name", http_status=409
            )
        entry = registry.select_own(row.full_name).entry
        if entry is not None and entry.place == "fetched":
            return entry
    return None


async def _source_of(request: Request, selection: Selection) -> CreatedModel:
    """Describe the weights and the preset of a selected model. Raises `MeshmoeError`."""
    registry = registry_of(request)
    entry = selection.preset
    if entry is not None and entry.created is not None:
        return entry.created
    no_modelfile = Modelfile("", is_ollamas=False)
    license_text = await license_for(selection)
    if (entry := selection.entry) is not None:
        modelfile = await modelfile_for(entry) or no_modelfile
        name = entry.name
        return CreatedModel(modelfile, name, str(entry.path), entry.weights.size_bytes, 0, license=license_text)
    if selection.peers:
        raise RequestError(f"{selection.name} is on node {selection.peers[0]}: create the model there", http_status=409)
    card = await registry.card_of(selection)
    async with registry.open_source(selection) as shared:
        path = "" if shared.path is None else await trio.to_thread.run_sync(model_path, shared.path)
        size_bytes = shared.source.trunk_bytes + sum(map(shared.source.expert_bytes, shared.source.experts()))
    modelfile = modelfile_in(card.tokenizer) or no_modelfile
    digest = shared.manifest.model_digest
    return CreatedModel(modelfile, selection.name, str(path), size_bytes, 0, digest, license=license_text)


def _changed(source: CreatedModel, name: str, changes: CreateBody) -> CreatedModel:
    """Return the model that has the layers of its source, unless that is only its weights, and the ``changes``."""
    shown = source.modelfile
    is_bare = (changes.source or "").startswith(BARE_PREFIX)
    inherited = Modelfile(name, shown.family, is_ollamas=shown.is_ollamas) if is_bare else shown
    parameters = parameters_of(inherited) | (changes.parameters or {})
    messages = [
        {"role": str(one.get("role")).lower(), "content": one.get("content") or ""} for one in changes.messages or ()
    ]
    template = changes.template or inherited.template
    has_new_template = _is_new(changes.template, shown.template)
    modelfile = inherited._replace(
        name=name,
        renderer="" if has_new_template else changes.renderer or inherited.renderer,
        template=template,
        system=changes.system or inherited.system,
        parameters=json.dumps(parameters) if parameters else "",
        messages=json.dumps(messages) if messages else inherited.messages,
        is_template_chosen=has_new_template or (bool(template) and shown.is_template_chosen),
    )
    added = changes.license if isinstance(changes.license, list) else [changes.license or ""]
    license_text = "\n".join(filter(None, ["" if is_bare else source.license, *added]))
    return msgspec.structs.replace(source, modelfile=modelfile, created_s=int(time.time()), license=license_text)
