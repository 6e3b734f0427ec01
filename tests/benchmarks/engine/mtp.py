"""The cost of a second row and of a multi-token-prediction draft.

Run it with ``python -m tests.benchmarks.engine.mtp DIR [THREADS...]``.

It uses the shape of Qwen3.6-35B-A3B with 8 of its 40 layers and a quarter of their experts, created in DIR (5 GB) if
missing. Experts have 4 bits and all other weights 8. The results are extrapolated to the whole model, on one machine
and on three with a third of the layers each, where a pass waits for one and a half round trips.
"""

import json
import random
import sys
from functools import partial
from pathlib import Path
from statistics import median
from time import perf_counter

import torch
import trio
from safetensors.torch import save_file
from transformers import AutoConfig

from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.drafters.mtp import MtpSequence
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import GenerationStats, SamplingParams
from meshmoe.engine.kvcache.blocks import Row
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.runtime.job import Priority
from meshmoe.engine.sampling.sampler import Sampler
from meshmoe.engine.speculative import OFF
from meshmoe.lab.models.tiny import byte_tokenizer
from meshmoe.model.architecture import Architecture
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.packed_files import PackedFiles
from meshmoe.planning.topology import LINK_PRESETS

LAYERS, ALL_LAYERS = 8, 40
HIDDEN = 2048
VOCABULARY = 248320
EXPERTS = 64
RIGHT = 0.88
"""Acceptance rate of one draft token for Qwen3.6-35B-A3B: https://github.com/ikawrakow/ik_llama.cpp/issues/1814."""

TURNS, CONTEXT = 12, 64


def make(directory):
    """Random weights, one tensor's numbers repeated: time does not depend on them."""
    directory.mkdir(parents=True)
    config = AutoConfig.for_model(
        "qwen3_5_moe_text", num_hidden_layers=LAYERS, hidden_size=HIDDEN, vocab_size=VOCABULARY,
        num_experts=EXPERTS, num_experts_per_tok=8, moe_intermediate_size=512, shared_expert_intermediate_size=512,
        num_attention_heads=16, num_key_value_heads=2, head_dim=256, linear_num_value_heads=32, linear_num_key_heads=16,
        dtype="bfloat16",
    )  # fmt: skip
    config.architectures = ["Qwen3_5MoeForCausalLM"]
    config.save_pretrained(directory)
    shapes = Architecture(config, str(directory)).parameters
    last = f"model.layers.{LAYERS - 1}."
    shapes |= {f"mtp.layers.0.{n.removeprefix(last)}": shape for n, shape in shapes.items() if n.startswith(last)}
    shapes |= {f"mtp.{n}.weight": (HIDDEN,) for n in ("norm", "pre_fc_norm_embedding", "pre_fc_norm_hidden")}
    shapes["mtp.fc.weight"] = (HIDDEN, 2 * HIDDEN)
    noise, index = torch.randn(30_000_017).bfloat16(), {}
    files = {}
    for name in shapes:
        files.setdefault(".".join(name.split(".")[:3]), []).append(name)
    for number, names in enumerate(files.values(), 1):
        tensors = {}
        for name in names:
            shape = torch.Size(shapes[name])
            values = noise.repeat(-(-shape.numel() // len(noise)))[: shape.numel()].view(shape)
            gain = 0.0 if len(shape) == 1 else (3.0 if "mlp.gate." in name else 0.6) / shape[-1] ** 0.5
            tensors[name] = values * gain
        file = f"model-{number:05}-of-{len(files):05}.safetensors"
        save_file(tensors, directory / file, {"format": "pt"})
        index |= dict.fromkeys(names, file)
    (directory / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": index}))
    byte_tokenizer().save_pretrained(directory)


def measure(job, engine):
    """Return the median milliseconds of passes with one and two rows, of the head alone, and of one draft."""
    parts, stats, rng = engine.backend, GenerationStats(), random.Random(0)
    batch, text, guesser = parts.batch(job), parts.sequence(), MtpSequence(parts.mtp)
    ids = [rng.randrange(3, 280) for _ in range(CONTEXT)]
    batch.forward([Row(text, token, stats, decode=False, logits=False) for token in ids])
    guesser.note(0, batch.outcome())
    head, greedy, took = parts.model.table.head, Sampler(SamplingParams(temperature=0.0), ()), {}
    for _ in range(TURNS):
        for count in (1, 2):
            new = [rng.randrange(3, 280) for _ in range(count)]
            began = perf_counter()
            batch.forward([Row(text, token, stats) for token in new])
            took.setdefault(f"rows {count}", []).append(perf_counter() - began)
            outcome = batch.outcome()
            text.truncate(CONTEXT)
            x, y = torch.randn(count, HIDDEN), torch.empty(count, VOCABULARY)
            began = perf_counter()
            multiply(parts.threads.address, head, x, y)
            took.setdefault(f"head {count}", []).append(perf_counter() - began)
        guesser.note(guesser._end, outcome)  # as after a guess that was right
        began = perf_counter()
        greedy.draft(guesser.logits([5] * (guesser._end + 1), []), [])
        took.setdefault("guess", []).append(perf_counter() - began)
    batch.close()
    return {what: 1e3 * median(seconds[2:]) for what, seconds in took.items()}


def multiply(threads, matrix, x, y):
    from ctypes import byref

    from meshmoe.native.library import library

    library().meshmoe_product(threads, byref(matrix), x.data_ptr(), len(x), y.data_ptr())


def main(directory, threads):
    if not (directory / "tokenizer.json").exists():
        make(directory)
    checkpoint = Checkpoint.open(directory)
    files = partial(PackedFiles, directory / "packed", "figures", "0" * 16)
    model, pool = load_model(checkpoint, weights="4bit", files=files, mtp=True), ExpertPool(1 << 50)
    for expert in model.experts:
        pool.add(expert, model.load_expert(checkpoint, expert))

    async def run(count):
        limits = EngineLimits(threads=count, drafts=OFF, kv_cache_bytes=640 << 20)
        async with open_engine(model, pool, limits=limits) as engine:
            return await engine.compute.run(Priority.DECODE, measure, engine)

    for count in threads:
        print(f"threads: {count}")
        tell(trio.run(run, count))


def tell(found):
    """Print what was measured, and what it means for the whole model."""
    print({what: round(ms, 1) for what, ms in found.items()})
    one, two = ((found[f"rows {n}"] - found[f"head {n}"]) * ALL_LAYERS / LAYERS + found[f"head {n}"] for n in (1, 2))
    print(f"all layers: {one:.0f} ms/token, {two:.0f} for two rows, {found['guess']:.0f} per draft token")
    waits_ms = {"one node": 0.0, **{name: 1.5e3 * link.rtt_s for name, link in LINK_PRESETS.items()}}
    for name, wait_ms in waits_ms.items():
        off, drafted = 1e3 / (one + wait_ms), 1e3 * (1 + RIGHT) / (two + found["guess"] + wait_ms)
        print(f"{name:8} {off:5.2f} tokens/s, {drafted:5.2f} with drafts: {drafted / off:.2f}", flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]), [int(count) for count in sys.argv[2:]] or [1])
