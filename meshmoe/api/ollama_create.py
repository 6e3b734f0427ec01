"""``/api/create`` and ``/api/copy``: Ollama's routes that give an existing model another name and Modelfile.

- The source is any model of this node, or the shared one. Nothing is downloaded, converted or copied.
- As in Ollama, parameters are added to the source's, and a system prompt, template or messages replace the source's.
- A created model may be replaced. The name of any other model is refused, because its files are not ours to change.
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

from meshmoe.api.models import local_models, registry_of
from meshmoe.api.ollama_models import NamedModel
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.chat.defaults import Modelfile
from meshmoe.chat.errors import unsupported, wrong
from meshmoe.chat.formats.go_templates import check_nesting
from meshmoe.chat.formats.modelfile import PARAMETER_NAMES, can_translate, check_modelfile, modelfile_in, parameters_of
from meshmoe.chat.formats.renderers import renderer_template
from meshmoe.core.errors import CheckpointError, RequestError
from meshmoe.core.files import model_path
from meshmoe.core.nesting import NestingError
from meshmoe.library.created import CreatedModel, name_for_created, read_created, save_created
from meshmoe.library.matching import is_among
from meshmoe.model.files.ollama import SMALL_BYTES_MAX
from meshmoe.node.local.catalog import modelfile_of
from meshmoe.node.local.directory import Selection
from meshmoe.node.local.registry import ModelRegistry

_NAME_CHARS_MAX = 80

_REFUSED = {
    "files": "only a model's name can follow FROM: list a file once with `meshmoe run PATH`, and then give its name",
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
    """Body of ``POST /api/create``. A license is not stored, and calls are parsed as the template writes them."""

    source: str | None = msgspec.field(default=None, name="from")
    system: str | None = None
    template: str | None = None
    renderer: str | None = None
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
    if not can_translate(template):
        raise wrong("template", "it is not a Go template that meshmoe can translate: leave it out to keep the model's")


def _check_changes(body: CreateBody, source: Modelfile) -> None:
    """Refuse the layers that could not be applied as they were written. An edited copy of the source's repeats some."""
    if len(msgspec.json.encode(body)) > SMALL_BYTES_MAX:
        raise RequestError(f"the Modelfile has more than {SMALL_BYTES_MAX} bytes: shorten it", http_status=413)
    if body.template and body.template != source.template:
        _check_template(body.template)
    if body.renderer and body.renderer != source.renderer and renderer_template(body.renderer) is None:
        raise unsupported("renderer", "leave it out to keep the model's chat format")
    for name in sorted((body.parameters or {}).keys() - {*PARAMETER_NAMES, *parameters_of(source)}):
        similar = difflib.get_close_matches(name[:_NAME_CHARS_MAX].lower(), PARAMETER_NAMES, 1)
        advice = f"did you mean {similar[0]}?" if similar else "leave it out"
        raise wrong("parameters", f"Ollama has no parameter {name[:_NAME_CHARS_MAX]!r}: {advice}")
    if (body.parameters or {}).get("typical_p") not in (None, 1):
        raise unsupported("parameters.typical_p", "only 1 is supported here")
    for index, message in enumerate(body.messages or ()):
        for field in ("images", "tool_calls", "thinking"):
            if message.get(field):
                raise unsupported(f"messages[{index}].{field}", "a Modelfile's messages have only text")


async def _store(request: Request, name: str, changes: CreateBody) -> None:
    """Store a model that has the layers of its source, except for the ``changes``."""
    registry = registry_of(request)
    settings = None if registry.host is None else registry.host.settings
    if settings is None or settings.models_dir is None or settings.local_memory_bytes == 0:
        raise RequestError("this node runs no local models: create the model on another node", http_status=409)
    if not changes.source:
        raise RequestError("the model to start from is missing: give its name", code="missing_required_parameter")
    listed = [model.name for model in await local_models(request)]
    created = await trio.to_thread.run_sync(read_created, settings.models_dir)
    others = [one for one in (*listed, *registry.mesh_names()) if one not in (model.name for model in created)]
    if is_among(name, [*others, *map(registry.listed_name, others)]):
        raise RequestError(f"another model is already named {name}: choose another name", http_status=409)
    source = await _source_of(registry, await registry.select(changes.source), created)
    _check_changes(changes, source.modelfile)
    modelfile = _changed(source.modelfile, name, changes)
    try:
        check_modelfile(modelfile)
    except CheckpointError as error:
        raise RequestError(f"the Modelfile is invalid: {error.__cause__}", code="invalid_value") from None
    model = msgspec.structs.replace(source, modelfile=modelfile, created_s=int(time.time()))
    await trio.to_thread.run_sync(save_created, settings.models_dir, model)
    await registry.refresh()


async def _source_of(registry: ModelRegistry, selection: Selection, created: list[CreatedModel]) -> CreatedModel:
    """Describe the weights and the Modelfile of a selected model. Raises `MeshmoeError`."""
    if (same := next((model for model in created if model.name == selection.listed_name), None)) is not None:
        return same
    no_modelfile = Modelfile("", is_ollamas=False)
    if (entry := selection.entry) is not None:
        modelfile = await trio.to_thread.run_sync(modelfile_of, entry)
        return CreatedModel(modelfile or no_modelfile, entry.name, str(entry.path), entry.size_bytes, 0)
    if selection.peers:
        raise RequestError(f"{selection.name} is on node {selection.peers[0]}: create the model there", http_status=409)
    card = await registry.card_of(selection)
    async with registry.open_source(selection) as shared:
        path = "" if shared.path is None else await trio.to_thread.run_sync(model_path, shared.path)
        size_bytes = shared.source.trunk_bytes + sum(map(shared.source.expert_bytes, shared.source.experts()))
    modelfile = modelfile_in(card.tokenizer) or no_modelfile
    return CreatedModel(modelfile, selection.name, str(path), size_bytes, 0, shared.manifest.model_digest)


def _changed(source: Modelfile, name: str, changes: CreateBody) -> Modelfile:
    parameters = parameters_of(source) | (changes.parameters or {})
    messages = [{**message, "role": str(message.get("role")).lower()} for message in changes.messages or ()]
    return source._replace(
        name=name,
        renderer=changes.renderer or source.renderer,
        template=changes.template or source.template,
        system=changes.system or source.system,
        parameters=json.dumps(parameters) if parameters else "",
        messages=json.dumps(messages) if messages else source.messages,
    )
