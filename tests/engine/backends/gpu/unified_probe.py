"""Load a model on an integrated GPU, and print the memory that this adds to the process.

python -m tests.engine.backends.gpu.unified_probe emulated|vulkan MODEL PACKED_DIRECTORY
"""

from __future__ import annotations

import json
import sys
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from meshmoe.engine.engine import open_engine
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.runtime.job import Priority
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.packed_files import PackedFiles
from meshmoe.native.vulkan.device import open_gpus
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.support import pool_of
from tests.model.memory_probe import rss_bytes


async def main(api: str, directory: Path, packed: Path) -> None:
    gpu = EmulatedGpu() if api == "emulated" else open_gpus(required=True)[0]
    gpu.integrated = True
    with TemporaryDirectory() as tiny:  # so that the baseline includes the code that loading imports
        load_model(Checkpoint.open(make_tiny_checkpoint("qwen3_moe", Path(tiny))))
    checkpoint, baseline = Checkpoint.open(directory), rss_bytes()
    model = load_model(checkpoint, device=gpu, files=partial(PackedFiles, packed, "model", "0" * 40))
    pool = pool_of(checkpoint, model, model.experts)
    async with open_engine(model, pool, limits=EngineLimits(kv_cache_bytes=1 << 20)) as engine:
        (layers,) = engine.backend.residents.gpus
        parts = range(layers.trunk.head + 1)  # as the first pass through all layers uploads them
        await engine.compute.run(Priority.PREFILL, lambda _: layers.trunk.load(parts, layers._make_room))
        while engine.backend.gpu.experts < len(model.experts):
            await engine.compute.run(Priority.PREFILL, lambda _: engine.backend.refresh())
        seen = {
            "trunk": checkpoint.trunk_bytes,
            "experts": pool.used_bytes,
            "serving": rss_bytes() - baseline,
            "peak": rss_bytes("VmHWM") - baseline,
        }
    sys.stdout.write(json.dumps(seen))


if __name__ == "__main__":
    trio.run(main, sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]))
