"""Checks a client's request, and a peer's expert call, against the model."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace
from torch import Tensor

from meshmoe.core.errors import CapacityError, RequestError
from meshmoe.core.messages import HEADER_BYTES_MAX, PARCEL_BYTES_MAX
from meshmoe.engine.backends.transformers.experts import CALL_ROWS_MAX
from meshmoe.engine.generation import GenerationRequest
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.engine.sampling.sampler import check_params

_UNDIVIDED_LOGITS_BYTES_MAX = 1 << 30
"""The logits of a scored prompt on the transformers backend, whose chunks cannot be made smaller."""


def check_request(request: GenerationRequest, model: LoadedModel, room_tokens: int, room_tokens_before: int = 0) -> int:
    """Validate a request, and return the maximum number of tokens that it may generate.

    ``room_tokens`` is the KV cache's capacity for a single request, and ``room_tokens_before`` that of the whole mesh.
    A response that outgrows only the former is not cut short. It gets a `CapacityError` unless the capacity returns.

    Raises:
        CapacityError: The prompt fits only in the whole mesh. A client must not shorten its conversation for that.
        RequestError: The request is invalid for this model.
    """
    only_scores = request.scores_prompt and request.sampling.max_tokens == 0
    check_params(replace(request.sampling, max_tokens=1) if only_scores else request.sampling, model.vocabulary_size)
    prompt = request.prompt_ids
    context = model.context_length
    if not prompt:
        raise RequestError("the prompt is empty; send at least one token", param="prompt")
    if len(prompt) >= context:
        raise RequestError(
            f"this prompt has {len(prompt)} tokens; the model's context is {context} tokens, including at least one "
            "for the answer; shorten the prompt",
            param="prompt",
            code="context_length_exceeded",
        )
    if not 0 <= min(prompt) <= max(prompt) < model.vocabulary_size:
        raise RequestError(
            f"the prompt has token ids outside of the model's vocabulary of {model.vocabulary_size}; was it "
            "made with another model's tokenizer?",
            param="prompt",
        )
    if request.scores_prompt and model.native is None:
        rows_max = _UNDIVIDED_LOGITS_BYTES_MAX // (4 * model.vocabulary_size)
        if model.cache.piece(0, len(prompt), len(prompt)) > rows_max:
            raise RequestError(
                f"this prompt has {len(prompt)} tokens; this model prefills it in one pass, so it can return log "
                f"probabilities for at most {rows_max}; shorten the prompt, or leave out echo",
                param="prompt",
            )
    room = min(context, max(room_tokens, room_tokens_before)) - len(prompt)
    if room_tokens <= len(prompt) < room_tokens_before:
        raise CapacityError(
            f"this prompt has {len(prompt)} tokens, and the mesh's context has shrunk from {room_tokens_before} to "
            f"{room_tokens} for now; try again once all machines have started and loaded (see `meshmoe status`)"
        )
    if room < 1:
        raise RequestError(
            f"this prompt has {len(prompt)} tokens; the node's KV cache holds {room_tokens} tokens, including at "
            "least one for the answer; shorten the prompt, add a machine, or raise --context",
            param="prompt",
            code="context_length_exceeded",
        )
    asked = request.sampling.max_tokens
    return room if asked is None else min(asked, room)


def check_call(
    layer: int, rows_by_expert: Sequence[tuple[int, Sequence[int]]], hidden: Tensor, model: LoadedModel
) -> list[list[int]]:
    """Validate the arguments of `Engine.compute_experts`, and return each expert's explicit list of rows.

    Raises:
        RequestError: The call does not match the model.
    """
    if not 0 <= layer < len(model.layers):
        raise RequestError(f"there is no MoE layer {layer}; the model has {len(model.layers)}")
    width = model.shape.expert_input_size
    if (
        hidden.dim() != 2
        or hidden.dtype != model.dtype
        or not 0 < len(hidden) <= CALL_ROWS_MAX
        or hidden.shape[1] != width
    ):
        raise RequestError(
            f"hidden states are {list(hidden.shape)} {hidden.dtype}; expected 1 to {CALL_ROWS_MAX} rows of {width} "
            f"{model.dtype}"
        )
    count = len(hidden)
    n_experts = model.layers[layer].n_experts
    row_bytes = hidden.shape[1] * hidden.element_size()
    if sum(len(numbers) or count for _, numbers in rows_by_expert) * row_bytes > PARCEL_BYTES_MAX - HEADER_BYTES_MAX:
        # Every expert may ask for every row, so a small call could otherwise have a reply of gigabytes.
        raise RequestError(f"an expert call asks for more than the {PARCEL_BYTES_MAX >> 20} MiB that a reply can hold")
    rows = [list(numbers) or list(range(count)) for _, numbers in rows_by_expert]
    if not rows or any(not 0 <= index < n_experts for index, _ in rows_by_expert):
        raise RequestError(f"an expert call for layer {layer} must name experts from 0 to {n_experts - 1}")
    if any(not 0 <= min(numbers) <= max(numbers) < count for numbers in rows):
        raise RequestError(f"an expert call names rows outside of its {count} hidden states")
    return rows
