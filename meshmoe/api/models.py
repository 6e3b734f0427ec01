"""Gives a request its model: finds it by name, and holds it until the response has been sent.

`meshmoe.api.http.dispatch` selects the model before a handler runs. The handler validates the body and then calls
`use_model` or `use_embedder`, so an invalid request loads nothing.

``GET /v1/models`` gives each model's ``meshmoe.kind``, ``node`` and ``loaded``, and ``"images": true`` for a vision
model. Once the mesh's model is known, ``meshmoe.sampling`` holds its recommended sampling settings. A starting node
answers 503 until it has a model or has found that its mesh is away, there and on ``/api/tags``. That route omits
``capabilities`` for other nodes' chat models; ``/api/show`` has them.
"""

from __future__ import annotations

from functools import partial
from typing import Any, cast
from weakref import WeakKeyDictionary

import msgspec
import trio
from starlette.requests import Request

from meshmoe.api.request_state import Lease, state_of
from meshmoe.api.streaming import while_wanted
from meshmoe.chat.defaults import Modelfile
from meshmoe.chat.errors import wrong
from meshmoe.chat.formats.modelfile import modelfile_in, with_modelfile
from meshmoe.core.errors import ConfigError, RequestError
from meshmoe.core.units import parse_keep_alive_s
from meshmoe.encoders.embedding import Embedder
from meshmoe.library.inventory import ModelRow, list_models
from meshmoe.model.kinds import ModelKind
from meshmoe.node.local.catalog import CatalogEntry, modelfile_of
from meshmoe.node.local.directory import Selection
from meshmoe.node.local.registry import ModelRegistry
from meshmoe.node.served_model import ServedModel

_PURPOSE = {"generate": "text generation", "embed": "embeddings", "rerank": "reranking"}

_CUSTOMIZED_TOKENIZERS: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()
"""By a loaded model's tokenizer and the name of a Modelfile. Translating and analyzing a template takes a while."""


def registry_of(request: Request) -> ModelRegistry:
    """Return the node's registry."""
    registry: ModelRegistry = request.app.state.models
    return registry


async def offered_models(request: Request, *, searches: bool = True) -> list[ModelRow]:
    """List the models that requests may name, the default one first. If it ``searches``, it reads the disk again.

    The bundled test model cannot chat, so it is listed only if it has been asked for or if there is no other.
    """
    registry = registry_of(request)
    if searches:
        await registry.refresh()
    local = registry.status() or await registry.bundled_status()
    status = msgspec.structs.replace(request.app.state.service.status(), local_models=local)
    rows = [row for row in list_models(status) if row.is_offered]
    return sorted(rows, key=lambda row: row.full_name != registry.default_name)


async def modelfile_for(entry: CatalogEntry) -> Modelfile | None:
    """Return a local model's Modelfile, if it has one. Raises `CheckpointError` if that is damaged."""
    if entry.modelfile is not None or entry.place != "ollama":
        return entry.modelfile
    return await trio.to_thread.run_sync(modelfile_of, entry)


def selection_of(request: Request) -> Selection:
    """Return the model that a request names, without loading it."""
    return _lease_of(request).selection


def _lease_of(request: Request) -> Lease:
    lease = state_of(request).lease
    assert lease is not None  # A handler that needs a model has a `model_route`.
    return lease


async def use_model(request: Request) -> ServedModel:
    """Return the text generation model that a request names, loading it if necessary.

    Raises:
        MeshmoeError: It is a model of another kind, does not fit, or cannot be loaded.
    """
    selection = selection_of(request)
    modelfile = selection.modelfile if selection.entry is None else await modelfile_for(selection.entry)
    model: ServedModel = await _use(request, "generate")
    is_as_loaded = modelfile is None or modelfile == modelfile_in(model.tokenizer)
    if is_as_loaded and (selection.entry is None or selection.name == model.model_name):
        return model
    return cast("ServedModel", _NamedModel(model, selection.listed_name, modelfile))


class _NamedModel:
    """Loaded weights under one of their names, whose Modelfile changes prompts and settings."""

    def __init__(self, model: ServedModel, name: str, modelfile: Modelfile | None) -> None:
        self._model = model
        self.model_name = name
        if modelfile is not None and modelfile != modelfile_in(model.tokenizer):
            tokenizers = _CUSTOMIZED_TOKENIZERS.setdefault(model.tokenizer, {})
            if modelfile_in(tokenizers.get(name)) != modelfile:
                tokenizers[name] = with_modelfile(modelfile, model.tokenizer)
            self.tokenizer = tokenizers[name]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._model, name)


async def use_embedder(request: Request, kind: ModelKind) -> Embedder:
    """Return the embedding or reranking model that a request names. Raises as `use_model`."""
    embedder: Embedder = await _use(request, kind)
    return embedder


async def load_selected(request: Request) -> None:
    """Load the model that a request names, whatever its kind. Raises as `use_model`."""
    await _use(request, selection_of(request).kind)


async def unload_selected(request: Request) -> None:
    """Unload the model that a request names once it is idle, unless it is the shared one and must stay loaded."""
    lease = _lease_of(request)
    await registry_of(request).unload(lease.selection, lease.stack.aclose)  # It holds the shared model itself.


async def _use(request: Request, kind: ModelKind) -> Any:
    selection = selection_of(request)
    registry = registry_of(request)
    if selection.kind != kind:
        fitting = registry.names_of(kind)
        fitting = [*registry.mesh_names()[:1], *fitting] if kind == "generate" else fitting
        advice = f"use {', '.join(fitting)}" if fitting else "download one with `meshmoe pull OWNER/NAME`"
        what = f"{selection.name} is a model for {_PURPOSE[selection.kind]}, not for {_PURPOSE[kind]}"
        raise RequestError(f"{what}: {advice}", param="model", code="model_not_supported")
    state = state_of(request)
    lease = _lease_of(request)
    if state.model is None:
        keep_alive_s = keep_alive_s_of(lease.keep_alive)
        using = registry.use(selection, keep_alive_s, lease.attempt)
        with state.meter.loading():
            state.model = await while_wanted(request, partial(lease.stack.enter_async_context, using))
    return state.model


def keep_alive_s_of(value: object) -> float | None:
    """Parse a request's ``keep_alive``. Raises `RequestError`."""
    try:
        return None if value is None or value == "" else parse_keep_alive_s(str(value))
    except ConfigError as error:
        raise wrong("keep_alive", str(error)) from None


def lenient_keep_alive_s(value: object) -> float | None:
    """Parse ``keep_alive`` where an invalid one is no reason to refuse, as for a shared model that is loaded."""
    try:
        return keep_alive_s_of(value)
    except RequestError:
        return None
