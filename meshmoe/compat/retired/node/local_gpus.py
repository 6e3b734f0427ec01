"""Gives a model the GPUs of its node if all of it fits there. Nodes offload any model instead."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace

import trio

from meshmoe.engine.engine import EngineLimits, gpu_shares
from meshmoe.engine.loaded_model import LoadedModel, usable_gpus
from meshmoe.native.gpu import Device, GpuError

_idle = defaultdict[str, list[Sequence[Device]]](list)
"""Opened GPUs that no model uses, by the value of ``--device``. A driver keeps them until the process ends."""


@asynccontextmanager
async def on_gpus_with_room(
    model: LoadedModel, limits: EngineLimits, device: Device | str, spare_bytes: int
) -> AsyncIterator[LoadedModel]:
    """Yield the model with the node's GPUs if they have room for its weights and its KV cache, and otherwise as it is.

    Each engine launches kernels from its own thread, so the GPUs are opened again for it. A node that was given an
    opened GPU keeps that for the mesh's model.

    Args:
        model: A model that was loaded for the CPU.
        limits: The limits of its engine.
        device: The node's ``--device``.
        spare_bytes: The RAM that a second copy of the weights may take, where a GPU's memory is RAM.
    """
    if not isinstance(device, str) or model.native is None or model.native.gpu_unsupported:
        yield model
        return
    gpus = _idle[device].pop() if _idle[device] else await trio.to_thread.run_sync(usable_gpus, device)
    try:
        moved = replace(model, gpus=tuple(gpus))
        yield moved if gpus and _fits(moved, limits, spare_bytes) else model
    finally:
        _idle[device].append(gpus)


def _fits(model: LoadedModel, limits: EngineLimits, spare_bytes: int) -> bool:
    assert model.native is not None
    expert_bytes = sum(model.expert_bytes[expert.layer] for expert in model.experts)
    if any(gpu.integrated for gpu in model.gpus) and model.native.token_trunk_bytes + expert_bytes > spare_bytes:
        return False
    try:
        return gpu_shares(model, limits).expert_bytes >= expert_bytes
    except GpuError:
        return False
