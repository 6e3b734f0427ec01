"""Memory and decode speed of IQ formats.

Run it with ``python -m tests.benchmarks.engine.iq_formats DIRECTORY LLAMA_BENCH [TYPE...]``.

Random models in the shape of Qwen3-30B-A3B with a quarter of its experts are written to the directory, unless they are
there. One thread decodes with expanded experts, with compact ones, and in llama.cpp, in turns.
"""

import json
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from statistics import median

import trio

from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import GenerationRequest, SamplingParams
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.speculative import OFF
from meshmoe.lab.models.random_gguf import GGUF_SHAPES, _experts, make_random_gguf
from meshmoe.model.checkpoint import Checkpoint

TOKENS = 16
WARM = 3
LAYERS = 16
TURNS = 5


def random_model(directory, kind):
    path = directory / f"qwen3-30b-quarter-{kind}.gguf"
    if not path.exists():
        shape = GGUF_SHAPES["qwen3-30b"]
        experts = shape.experts | _experts(32, 768, 2048)
        shape = replace(shape, settings={**shape.settings, "expert_count": 32}, experts=experts)
        make_random_gguf(path, shape, kind, LAYERS)
    return path


async def decode(model, checkpoint, compact):
    """Return the bytes of all experts in memory, and the tokens/s."""
    pool = ExpertPool(1 << 50)
    for expert in model.experts:
        pool.add(expert, model.load_expert(checkpoint, expert, compact=compact))
    sampling = SamplingParams(max_tokens=WARM + TOKENS, ignore_eos=True, temperature=1.0, seed=1)
    limits = EngineLimits(threads=1, drafts=OFF, kv_cache_bytes=64 << 20)
    request = GenerationRequest(prompt_ids=(5, 6, 7), sampling=sampling)
    async with open_engine(model, pool, limits=limits) as engine, engine.generate(request) as events:
        arrived_s = [time.perf_counter() async for _ in events]
    return pool.used_bytes, TOKENS / (arrived_s[WARM + TOKENS - 1] - arrived_s[WARM - 1])


def llama_speed(program, path):
    command = [program, "-m", str(path), "-t", "1", "-p", "0", "-n", str(TOKENS), "-r", "1", "-o", "json"]
    (result,) = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    return result["avg_ts"]


def main():
    directory, program, *kinds = sys.argv[1:]
    print("| type | expanded: memory, tokens/s | compact: memory, tokens/s | llama.cpp, tokens/s |\n|---|---|---|---|")
    for kind in kinds or ("IQ1_M", "IQ2_XXS", "IQ3_XXS"):
        path = random_model(Path(directory), kind)
        checkpoint = Checkpoint.open(path)
        model = load_model(checkpoint)
        file_bytes = sum(map(checkpoint.expert_bytes, checkpoint.experts()))
        sizes = {}
        speeds = {False: [], True: []}
        theirs = []
        for _ in range(TURNS):
            for compact, found in speeds.items():
                sizes[compact], speed = trio.run(decode, model, checkpoint, compact)
                found.append(speed)
            theirs.append(llama_speed(program, path))
        cells = [f"{sizes[compact] / file_bytes:.2f}×, {median(found):.1f}" for compact, found in speeds.items()]
        print(f"| {kind} | {' | '.join(cells)} | {median(theirs):.1f} |", flush=True)


if __name__ == "__main__":
    main()
