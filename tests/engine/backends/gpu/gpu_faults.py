"""Starts a model on a GPU that computes a wrong bit."""

import ctypes

import trio

from meshmoe.engine.engine import open_engine
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.native.gpu_model import GpuModel
from tests.engine.support import complete, pool_of

PROMPT = (5, 17, 40, 8)


def start(checkpoint, device, tokens=0):
    """Open an engine; returns whether it uses a GPU, its warning, and some tokens with their log-probabilities."""
    model = load_model(checkpoint, device=device)

    async def main():
        pool = pool_of(checkpoint, model, model.experts)
        async with open_engine(model, pool, limits=EngineLimits(kv_cache_bytes=4 << 20, threads=1)) as engine:
            found = await complete(engine, PROMPT, max_tokens=tokens, logprobs=0) if tokens else None
            return engine.backend.gpu is not None, engine.backend.gpu_warning, found and (found.ids, found.logprobs)

    return trio.run(main)


def flip_a_bit(monkeypatch, when):
    """Make GPUs get the lowest bit of one logit wrong, in the passes for which ``when(device, rows)`` holds."""
    run = GpuModel.run

    def wrong_run(self, workspace, begin, end):
        found = run(self, workspace, begin, end)
        if end == self._model.layer_count and when(self._device, workspace.count):
            ctypes.c_uint32.from_address(workspace.logits + 4 * 7).value ^= 1
        return found

    monkeypatch.setattr(GpuModel, "run", wrong_run)
