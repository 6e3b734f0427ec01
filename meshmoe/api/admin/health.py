"""``GET /health``: says whether a request would be served, for load balancers and monitoring.

It needs no API key, so it loads nothing, and names no model that the client has not named.
"""

from __future__ import annotations

from contextlib import closing
from functools import lru_cache
from pathlib import Path

import trio
from starlette.requests import Request

from meshmoe.api.errors import JsonResponse
from meshmoe.core.errors import MeshmoeError, RequestError
from meshmoe.core.units import format_size
from meshmoe.library.matching import NAME_CHARS_MAX, is_among, is_default
from meshmoe.library.needs import needs_of
from meshmoe.memory.needs import ModelNeeds
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.packed_files import are_experts_large
from meshmoe.node.local.catalog import Weights
from meshmoe.node.local.directory import Selection
from meshmoe.node.node import Node
from meshmoe.node.switch.waiting import turn_problem


async def health(request: Request) -> JsonResponse:
    """Answer ``GET /health``: 200 if the node can serve a request now, and otherwise 503 with the reason.

    It also answers 503 for a minute after the scheduler has failed a request for lack of progress. The node still takes
    requests then, but a load balancer should prefer another one.

    With ``?model=NAME``, that is a request for this model, which may have to be loaded first. A name that means no
    model gets 404.
    """
    node: Node = request.app.state.service
    name = request.query_params.get("model")
    try:
        reason = _shared_problem(node) if name is None else await _problem(node, name[:NAME_CHARS_MAX])
    except RequestError:  # Its message may list models, which a caller without a key must not see.
        what = "no model, or more than one, has this name"
        raise RequestError(what, param="model", code="model_not_found", http_status=404) from None
    except MeshmoeError as error:
        reason = str(error)
    if reason:
        return JsonResponse({"status": "unavailable", "reason": reason}, status_code=503)
    return JsonResponse({"status": "ok", "reason": ""})


def _shared_problem(node: Node) -> str:
    refusal = node.refusal()
    return node.stall if refusal is None else str(refusal)


async def _problem(node: Node, name: str) -> str:
    """Return why a request for a model would be refused, or nothing. Raises what `ModelSelector.select` does."""
    registry = node.models
    if (departure := registry.departure()) is not None:
        return str(departure)
    is_alias = is_default(name) or is_among(name, registry.mesh.model_aliases)
    selection = await registry.select(name) if is_alias else registry.select_listed(name)
    if not selection.is_mesh_model:
        return "" if selection.peers else await _local_problem(node, selection)
    waiting = {model.digest: model for model in registry.mesh.switcher.ledger.waiting_models}
    if selection.shared is None or selection.shared.digest not in waiting or node.network is None:
        return _shared_problem(node)
    return turn_problem(waiting[selection.shared.digest], node.network)


async def _local_problem(node: Node, selection: Selection) -> str:
    entry = selection.entry
    if entry is None or entry.kind != "generate" or not node.models.delays(selection):
        return ""
    settings = node.settings
    needs = await trio.to_thread.run_sync(
        _needs_of, entry.weights, settings.cache_dir, settings.weights, settings.dtype, abandon_on_cancel=True
    )
    if needs is None:
        return "the model is damaged or not supported: `meshmoe show NAME` says why"
    can_page = settings.local_memory_bytes is None and are_experts_large(needs.expert_bytes_max, needs.expert_bytes)
    missing_bytes = 0 if can_page else await node.models.memory.missing_bytes(needs)
    return f"this node lacks {format_size(missing_bytes)} of memory for the model" if missing_bytes else ""


@lru_cache(maxsize=256)
def _needs_of(weights: Weights, cache_dir: Path, rounding: str, dtype: str) -> ModelNeeds | None:
    """Read a model's headers, once for each revision of its files. Returns None if it cannot be used."""
    try:
        with closing(Checkpoint.open(weights.path, cache_dir=cache_dir)) as checkpoint:
            return needs_of(checkpoint, rounding, dtype)
    except (MeshmoeError, OSError):
        return None
