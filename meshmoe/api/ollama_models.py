"""Ollama's routes that list and describe models."""

from __future__ import annotations

import json
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import msgspec
import trio
from starlette.requests import Request

from meshmoe.api.errors import JsonResponse
from meshmoe.api.models import offered_models, registry_of, selection_of, use_model
from meshmoe.api.prompt.infill import can_infill
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.api.prompt.request_body import defaults_of
from meshmoe.api.request_state import state_of
from meshmoe.chat.defaults import Modelfile
from meshmoe.chat.fields import GenerationFields
from meshmoe.chat.formats.modelfile import (
    context_tokens_of,
    has_ollamas_format,
    modelfile_in,
    modelfile_text,
    ollamas_parameters,
)
from meshmoe.chat.settings import resolve_settings
from meshmoe.chat.tools.model_formats import tool_format_of
from meshmoe.core.errors import MeshmoeError
from meshmoe.library.inventory import ModelRow
from meshmoe.model.files.ollama import license_of
from meshmoe.node.local.directory import Selection
from meshmoe.node.local.loading import ModelCard, storage_of
from meshmoe.node.node import Node
from meshmoe.node.served_model import ServedModel
from meshmoe.node.table.shared import SharedDriver

VERSION = "0.33.0"
"""The Ollama version to report. Some clients require a minimum version."""

NEVER = "9999-12-31T23:59:59Z"

_CARDS_S_MAX = 2.0
"""How long one listing may spend reading models' capabilities. The next listing reads the remaining ones."""

_FIELDS_BY_DIGEST: dict[str, dict[str, Any]] = {}
"""The fields of a listed model for which its files must be read."""

BARE_PREFIX = "weights@"
"""Precedes a model's name after ``FROM`` to mean its weights alone, as the path of a blob does in Ollama."""


def format_time(seconds: float) -> str:
    """Write a Unix time as Ollama does."""
    return datetime.fromtimestamp(seconds, UTC).isoformat().replace("+00:00", "Z")


async def version(_request: Request) -> JsonResponse:
    """Answer ``GET /api/version``."""
    return JsonResponse({"version": VERSION})


async def tags(request: Request) -> JsonResponse:
    """Answer ``GET /api/tags``."""
    mesh = registry_of(request).mesh
    rows = await offered_models(request)
    if not registry_of(request).has_only_unshared and not any(row.shared for row in rows):
        mesh.require_ready()  # `ollama list` crashes on a model without a digest
    deadline_s = trio.current_time() + _CARDS_S_MAX
    models = []
    for row in rows:
        model = _entry(request, row) | await _read_fields(request, row, deadline_s)
        aliases = mesh.model_aliases if row.shared is not None and row.full_name == mesh.model_name else ()
        models += [model, *({**model, "name": name, "model": name} for name in aliases)]
    return JsonResponse({"models": models})


async def _read_fields(request: Request, row: ModelRow, deadline_s: float) -> dict[str, Any]:
    """Return a model's ``capabilities`` and ``details``, or nothing if its files cannot be read before the deadline."""
    service: Node = request.app.state.service
    registry = registry_of(request)
    digest = _digest_of(row)
    current = Selection(registry.mesh.model_name)
    with suppress(MeshmoeError):  # it is still loading, on another node, or damaged
        if row.shared is not None and row.full_name == current.name and not registry.delays(current):
            return _fields_of("generate", _mesh_card(service, registry.mesh.loaded()))
        if digest not in _FIELDS_BY_DIGEST and trio.current_time() < deadline_s:
            is_current = row.shared is not None and row.full_name == current.name
            selection = current if is_current else registry.select_own(row.copies[0].name if row.copies else "")
            _FIELDS_BY_DIGEST[digest] = _fields_of(row.kind, await registry.card_of(selection))
    known = {} if row.kind == "generate" else {"capabilities": _capabilities(row.kind, None)}
    return _FIELDS_BY_DIGEST.get(digest, known)


def _fields_of(kind: str, card: ModelCard) -> dict[str, Any]:
    return {"capabilities": _capabilities(kind, card), "details": _details(card.family, *card.storage)}


async def running(request: Request) -> JsonResponse:
    """Answer ``GET /api/ps`` with the loaded models of all nodes, the shared one first."""
    service: Node = request.app.state.service
    registry = registry_of(request)
    rows = await offered_models(request)
    models = []
    for row in rows:
        if (copy := next((one for one in row.copies if one.memory_bytes), None)) is not None:
            loaded = {"size": copy.memory_bytes, "size_vram": 0, "context_length": copy.context_tokens}
            models.append({**_entry(request, row), "expires_at": _expiry(copy.expires_s), **loaded})
    mesh = registry.mesh
    if not registry.shares_none and not registry.delays(Selection(mesh.model_name)) and _is_ready(mesh, models):
        context_tokens = registry.mesh.loaded().context_tokens
        loaded = {"size": service.status().model_bytes, "size_vram": 0, "context_length": context_tokens}
        shared = [_entry(request, row) for row in rows if row.shared and row.full_name == mesh.model_name]
        models[:0] = [{**one, "expires_at": _expiry(registry.shared_expires_s), **loaded} for one in shared]
    return JsonResponse({"models": models})


def _is_ready(mesh: SharedDriver, others: list[dict[str, Any]]) -> bool:
    """Return whether the shared model answers. If not, raise why, unless ``others`` are loaded, which do."""
    try:
        mesh.require_ready()
    except MeshmoeError:
        if not others:
            raise
        return False
    return True


def _expiry(expires_s: int | None) -> str:
    return NEVER if expires_s is None else format_time(expires_s)


def _digest_of(row: ModelRow) -> str:
    return row.copies[0].stamp if row.shared is None else row.shared.digest


def _entry(request: Request, row: ModelRow) -> dict[str, Any]:
    service: Node = request.app.state.service
    is_current = row.shared is not None and row.full_name == registry_of(request).mesh.model_name
    modified_s = row.copies[0].modified_s if row.shared is None else service.started_s
    files = {"modified_at": format_time(modified_s), "size": row.size_bytes, "digest": _digest_of(row)}
    family = _family_of(service) if is_current else ""
    return {"name": row.name, "model": row.name, **files, "details": _details(family)}


def _family_of(service: Node) -> str:
    source = service.model_source
    if source is not None:
        return str(source.source.family)
    return "" if (model := service.status().model) is None else model.family


def _details(family: str, file_format: str = "", parameters: str = "", quantization: str = "") -> dict[str, Any]:
    return {
        "parent_model": "",
        "format": file_format,
        "family": family,
        "families": [family],
        "parameter_size": parameters,
        "quantization_level": quantization,
    }


async def license_for(selection: Selection) -> str:
    """Return the text of a selected model's licenses, if this node has them."""
    entry = selection.preset
    if entry is None or entry.created is not None:
        return "" if entry is None or entry.created is None else entry.created.license
    return await trio.to_thread.run_sync(license_of, entry.name, entry.path)


async def show(request: Request) -> JsonResponse:
    """Answer ``POST /api/show``. It loads no model, because some clients ask about every model."""
    service: Node = request.app.state.service
    selection = selection_of(request)
    if selection.entry is None:
        if state_of(request).model is None and registry_of(request).delays(selection):
            card = await registry_of(request).card_of(selection)
            if (served := service.status().model) is not None and served.name == selection.name:
                card = card._replace(context_tokens=served.context_tokens or card.context_tokens)
        else:
            card = _mesh_card(service, await use_model(request))
        modified_s = service.started_s
    else:
        card = await registry_of(request).read_card(selection.entry)
        modified_s = selection.entry.modified_s
        own = next((model for model in registry_of(request).status() if model.name == selection.name), None)
        if own is not None and own.context_tokens:  # it is loaded, and its KV cache may hold less than its file allows
            card = card._replace(context_tokens=own.context_tokens)
    modelfile = modelfile_in(card.tokenizer) if selection.entry is None else selection.entry.modelfile
    license_text = await license_for(selection)
    return JsonResponse(
        {
            **({"license": license_text} if license_text else {}),
            "modelfile": modelfile_text(BARE_PREFIX + selection.listed_name, modelfile, license_text),
            **_settings_shown(request, card, modelfile),
            "template": _template_shown(card.tokenizer, modelfile),
            "details": _details(card.family, *card.storage),
            "model_info": {
                "general.architecture": card.family,
                "general.basename": decode_json(await request.body(), NamedModel).named or selection.name,
                f"{card.family}.context_length": card.context_tokens,
                **({f"{card.family}.embedding_length": card.dimensions} if card.dimensions else {}),
            },
            "capabilities": _capabilities(selection.kind, card),
            "modified_at": format_time(modified_s),
        }
    )


def _settings_shown(request: Request, card: ModelCard, modelfile: Modelfile | None) -> dict[str, Any]:
    """Return the parameters, system prompt and messages that a request gets if it has none of its own."""
    if card.tokenizer is None:
        tokens = None if modelfile is None else context_tokens_of(modelfile)
        return {"parameters": f"num_ctx {tokens}" if tokens else ""}
    settings = resolve_settings(GenerationFields(), defaults_of(request), card)
    sampling = {name: value for name, value in settings.sampling.items() if (name, value) != ("max_tokens", -1)}
    lines = [f"{name} {str(value).removesuffix('.0')}" for name, value in ollamas_parameters(sampling).items()]
    lines += [f"stop {json.dumps(stop, ensure_ascii=False)}" for stop in settings.stops]
    messages = [{"role": role, "content": content} for role, content in settings.messages]
    optional = {"system": settings.system_prompt, "messages": messages}
    return {"parameters": "\n".join(lines), **{name: value for name, value in optional.items() if value}}


def _template_shown(tokenizer: Any, modelfile: Modelfile | None) -> str:
    """Return the template that formats chats. A Go template is shown as it was written, and not as translated."""
    template = getattr(tokenizer, "chat_template", None)
    if template and modelfile is not None and not modelfile.renderer and has_ollamas_format(tokenizer):
        return modelfile.template
    return str(template or "{{ .Prompt }}")


_CAPABILITIES = {"generate": "completion", "embed": "embedding", "rerank": "rerank"}


def _mesh_card(service: Node, model: ServedModel) -> ModelCard:
    has_vision = model.vision is not None and not model.vision.unsupported_reason
    source = service.model_source
    storage = ("", "", "") if source is None else storage_of(source.source)
    return ModelCard(_family_of(service), model.context_tokens, model.tokenizer, model.sampling, has_vision, 0, storage)


def _capabilities(kind: str, card: ModelCard | None) -> list[str]:
    if card is None or card.tokenizer is None:
        return [_CAPABILITIES[kind]]
    tokenizer = card.tokenizer
    form = tool_format_of(tokenizer)
    own = getattr(tokenizer, "response_template", None) is not None
    abilities = {
        "tools": tokenizer.chat_template and (own or (form is not None and form.calls_tools)),
        "insert": can_infill(tokenizer),
        "vision": card.has_vision,
        "thinking": own or (form is not None and form.reasons(tokenizer)),
    }
    return [_CAPABILITIES[kind], *(name for name, has in abilities.items() if has)]


class NamedModel(msgspec.Struct):
    """The body of ``/api/show``, ``/api/pull`` and ``/api/delete``. ``name`` is the older spelling of ``model``."""

    model: str | None = None
    name: str | None = None
    stream: bool | None = None

    @property
    def named(self) -> str:
        """The model's name, or an empty string."""
        return self.model or self.name or ""
