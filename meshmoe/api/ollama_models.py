"""Ollama's routes that list and describe models."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import msgspec
from starlette.requests import Request

from meshmoe.api.errors import JsonResponse
from meshmoe.api.models import local_models, registry_of, selection_of
from meshmoe.api.prompt.infill import can_infill
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.api.streaming import model_of
from meshmoe.api.tools.model_formats import tool_format_of
from meshmoe.node.local.loading import ModelCard
from meshmoe.node.node import Node
from meshmoe.node.status import LocalModelStatus

VERSION = "0.33.0"
"""The Ollama version to report. Some clients require a minimum version."""

NEVER = "9999-12-31T23:59:59Z"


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
    if service.status().model is None:  # `ollama list` crashes on a model without a digest
        service.require_ready()
    names = (service.model_name, *service.model_aliases)
    shared = [{**_mesh_model(service), "name": name, "model": name} for name in names]
    return JsonResponse({"models": shared + [_local_model(model) for model in local]})


async def running(request: Request) -> JsonResponse:
    """Answer ``GET /api/ps`` with the mesh's model, which is always loaded, and the loaded local models."""
    service: Node = request.app.state.service
    local = [model for model in await local_models(request) if model.memory_bytes]
    service.require_ready()
    models = [{**_mesh_model(service), "expires_at": NEVER, "size_vram": 0, "context_length": service.context_tokens}]
    for model in local:
        expires = NEVER if model.expires_s is None else format_time(model.expires_s)
        loaded = {"size": model.memory_bytes, "size_vram": 0, "context_length": model.context_tokens}
        models.append({**_local_model(model), "expires_at": expires, **loaded})
    return JsonResponse({"models": models})


def _mesh_model(service: Node) -> dict[str, Any]:
    status = service.status().model
    return {
        "name": service.model_name,
        "model": service.model_name,
        "modified_at": format_time(service.started_s),
        "size": status.trunk_bytes + status.expert_bytes_total if status else 0,
        "digest": status.digest if status else "",
        "details": _details(status.family if status else ""),
    }


def _local_model(model: LocalModelStatus) -> dict[str, Any]:
    return {
        "name": model.name,
        "model": model.name,
        "modified_at": format_time(model.modified_s),
        "size": model.size_bytes,
        "digest": model.stamp,
        "details": _details(""),
    }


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
    """Answer ``POST /api/show``. It does not load a local model, because some clients ask about every model."""
    service: Node = request.app.state.service
    selection = selection_of(request)
    if selection.entry is None:
        mesh = model_of(request)
        has_vision = mesh.vision is not None and not mesh.vision.unsupported_reason
        family = _mesh_model(service)["details"]["family"]
        card = ModelCard(family, mesh.context_tokens, mesh.tokenizer, mesh.sampling, has_vision)
        modified_s = service.started_s
    else:
        card, modified_s = await registry_of(request).read_card(selection.entry), selection.entry.modified_s
    tokenizer = card.tokenizer
    capabilities = [_CAPABILITIES[selection.kind]] + (_abilities(card) if tokenizer is not None else [])
    return JsonResponse(
        {
            "modelfile": "",
            "parameters": "\n".join(f"{name} {value}" for name, value in card.sampling.items()),
            "template": str(getattr(tokenizer, "chat_template", None) or "{{ .Prompt }}"),
            "details": _details(card.family),
            "model_info": {
                "general.architecture": card.family,
                "general.basename": decode_json(await request.body(), NamedModel).named or selection.name,
                f"{card.family}.context_length": card.context_tokens,
                **({f"{card.family}.embedding_length": card.dimensions} if card.dimensions else {}),
            },
            "capabilities": capabilities,
            "modified_at": format_time(modified_s),
        }
    )


_CAPABILITIES = {"generate": "completion", "embed": "embedding", "rerank": "rerank"}


def _abilities(card: ModelCard) -> list[str]:
    tokenizer = card.tokenizer
    form, own = tool_format_of(tokenizer), getattr(tokenizer, "response_template", None) is not None
    abilities = {
        "tools": tokenizer.chat_template and (own or (form is not None and form.calls_tools)),
        "insert": can_infill(tokenizer),
        "vision": card.has_vision,
        "thinking": own or (form is not None and form.reasons(tokenizer)),
    }
    return [name for name, has in abilities.items() if has]


class NamedModel(msgspec.Struct):
    """The body of ``/api/show``, ``/api/pull`` and ``/api/delete``. ``name`` is the older spelling of ``model``."""

    model: str | None = None
    name: str | None = None
    stream: bool | None = None

    @property
    def named(self) -> str:
        """The model's name, or an empty string."""
        return self.model or self.name or ""
