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
from meshmoe.api.models import local_models, registry_of, selection_of, use_model
from meshmoe.api.prompt.infill import can_infill
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.api.prompt.request_body import defaults_of
from meshmoe.api.request_state import state_of
from meshmoe.api.streaming import model_of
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
from meshmoe.node.local.directory import Selection
from meshmoe.node.local.loading import ModelCard
from meshmoe.node.node import Node
from meshmoe.node.served_model import ServedModel
from meshmoe.status.schema import LocalModelStatus

VERSION = "0.33.0"
"""The Ollama version to report. Some clients require a minimum version."""

NEVER = "9999-12-31T23:59:59Z"

_CARDS_S_MAX = 2.0
"""How long one listing may spend reading models' capabilities. The next listing reads the remaining ones."""

_CAPABILITIES_BY_STAMP: dict[str, list[str]] = {}


def format_time(seconds: float) -> str:
    """Write a Unix time as Ollama does."""
    return datetime.fromtimestamp(seconds, UTC).isoformat().replace("+00:00", "Z")


async def version(_request: Request) -> JsonResponse:
    """Answer ``GET /api/version``."""
    return JsonResponse({"version": VERSION})


async def tags(request: Request) -> JsonResponse:
    """Answer ``GET /api/tags``."""
    service: Node = request.app.state.service
    local = await local_models(request)
    waiting = registry_of(request).waiting_shared()
    has_current = bool(service.model_name) or not (waiting or registry_of(request).has_only_unshared)
    models = await _mesh_tags(request, service) if has_current else []
    models += [_entry(model.name, service.started_s, model.size_bytes, model.digest) for model in waiting]
    deadline_s = trio.current_time() + _CARDS_S_MAX
    models += [_local_model(request, model) | await _known_capabilities(request, model, deadline_s) for model in local]
    return JsonResponse({"models": models})


async def _mesh_tags(request: Request, service: Node) -> list[dict[str, Any]]:
    """List the shared model under each of its names."""
    if (status := service.status().model) is None:  # `ollama list` crashes on a model without a digest
        service.require_ready()
    names = (registry_of(request).listed_name(service.model_name), *service.model_aliases)
    mesh = _mesh_model(service)
    selection = Selection(service.model_name)
    with suppress(MeshmoeError):  # the model is still loading
        if status is not None and registry_of(request).delays(selection):
            if status.digest not in _CAPABILITIES_BY_STAMP:
                card = await registry_of(request).card_of(selection)
                _CAPABILITIES_BY_STAMP[status.digest] = _capabilities("generate", card)
            mesh["capabilities"] = _CAPABILITIES_BY_STAMP[status.digest]
        else:
            mesh["capabilities"] = _capabilities("generate", _mesh_card(service, model_of(request)))
    return [{**mesh, "name": name, "model": name} for name in names]


async def _known_capabilities(request: Request, model: LocalModelStatus, deadline_s: float) -> dict[str, list[str]]:
    """Return a local model's ``capabilities`` field, or nothing if its files cannot be read before the deadline."""
    if model.kind != "generate":
        return {"capabilities": _capabilities(model.kind, None)}
    if model.stamp not in _CAPABILITIES_BY_STAMP and trio.current_time() < deadline_s:
        with suppress(MeshmoeError):  # it is on another node, or damaged
            card = await registry_of(request).card_of(registry_of(request).select_own(model.name))
            _CAPABILITIES_BY_STAMP[model.stamp] = _capabilities(model.kind, card)
    return {"capabilities": _CAPABILITIES_BY_STAMP[model.stamp]} if model.stamp in _CAPABILITIES_BY_STAMP else {}


async def running(request: Request) -> JsonResponse:
    """Answer ``GET /api/ps`` with the loaded models of all nodes, the shared one first."""
    service: Node = request.app.state.service
    local = [model for model in await local_models(request) if model.memory_bytes]
    registry = registry_of(request)
    models = []
    if not registry.shares_none and not registry.delays(Selection(service.model_name)) and _is_ready(service, local):
        name = registry.listed_name(service.model_name)
        mesh = _mesh_model(service) | {"name": name, "model": name, "expires_at": _expiry(registry.shared_expires_s)}
        sizes = {"size": service.status().model_bytes, "size_vram": 0}
        models.append({**mesh, **sizes, "context_length": service.context_tokens})
    for model in local:
        expires = _expiry(model.expires_s)
        loaded = {"size": model.memory_bytes, "size_vram": 0, "context_length": model.context_tokens}
        models.append({**_local_model(request, model), "expires_at": expires, **loaded})
    return JsonResponse({"models": models})


def _is_ready(service: Node, others: list[LocalModelStatus]) -> bool:
    """Return whether the shared model answers. If not, raise why, unless ``others`` are loaded, which do."""
    try:
        service.require_ready()
    except MeshmoeError:
        if not others:
            raise
        return False
    return True


def _expiry(expires_s: int | None) -> str:
    return NEVER if expires_s is None else format_time(expires_s)


def _mesh_model(service: Node) -> dict[str, Any]:
    if (model := service.status().model) is None:
        return _entry(service.model_name, service.started_s, 0, "")
    size_bytes = model.trunk_bytes + model.expert_bytes_total
    return _entry(service.model_name, service.started_s, size_bytes, model.digest, model.family)


def _local_model(request: Request, model: LocalModelStatus) -> dict[str, Any]:
    return _entry(registry_of(request).listed_name(model.name), model.modified_s, model.size_bytes, model.stamp)


def _entry(name: str, modified_s: float, size_bytes: int, digest: str, family: str = "") -> dict[str, Any]:
    files = {"modified_at": format_time(modified_s), "size": size_bytes, "digest": digest}
    return {"name": name, "model": name, **files, "details": _details(family)}


def _details(family: str) -> dict[str, Any]:
    return {
        "parent_model": "",
        "format": "",
        "family": family,
        "families": [family],
        "parameter_size": "",
        "quantization_level": "",
    }


async def show(request: Request) -> JsonResponse:
    """Answer ``POST /api/show``. It loads no model, because some clients ask about every model."""
    service: Node = request.app.state.service
    selection = selection_of(request)
    if selection.entry is None:
        if state_of(request).model is None and registry_of(request).delays(selection):
            card = await registry_of(request).card_of(selection)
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
    return JsonResponse(
        {
            "modelfile": modelfile_text(selection.listed_name, modelfile),
            **_settings_shown(request, card, modelfile),
            "template": _template_shown(card.tokenizer, modelfile),
            "details": _details(card.family),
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
    family = _mesh_model(service)["details"]["family"]
    return ModelCard(family, model.context_tokens, model.tokenizer, model.sampling, has_vision)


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
