"""Set the predictions of ``meshmoe plan`` for consumer GPUs beside speeds that others have published for llama.cpp.

Run it with ``python -m tests.benchmarks.placement.consumer_gpus``. meshmoe has not run on any of these machines.
"""

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from meshmoe.lab.models.random_gguf import GGUF_SHAPES
from meshmoe.library.needs import needs_of, placement_sizes
from meshmoe.mesh.placement.cost.request_time import request_times
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.planning.forecast import setting_of
from meshmoe.planning.recorded import even_use
from meshmoe.planning.topology import parse_topology
from tests.model.sparse_models import gpt_oss_120b_gguf, write_gguf

PROMPT_TOKENS = 2048
MODELS = {
    "gpt-oss-20b": lambda directory: write_gguf(directory, GGUF_SHAPES["gpt-oss-20b"], "MXFP4"),
    "gpt-oss-120b": gpt_oss_120b_gguf,
    "Qwen3-30B-A3B": lambda directory: write_gguf(directory, GGUF_SHAPES["qwen3-30b"], "Q4_K_M"),
}


class Published(NamedTuple):
    gpu: str
    ram: str
    memory_rate: str
    model: str
    decode: float
    prefill: float | None
    source: str


GUIDE = "https://github.com/ggml-org/llama.cpp/discussions/15396"
PUBLISHED = (
    Published("RTX 3090", "64GB", "51.2GB/s", "gpt-oss-20b", 161.8, 5171, GUIDE),
    Published("RTX 4090", "64GB", "51.2GB/s", "gpt-oss-20b", 222.0, 8022, GUIDE),
    Published(
        "RTX 2080", "62GB", "102GB/s", "Qwen3-30B-A3B", 36.7, None, "https://github.com/AlexsJones/llmfit/pull/755"
    ),
    Published(
        "DGX Spark", "128GB", "85GB/s", "gpt-oss-20b", 79.7, 3611,
        "https://jetsonhacks.com/wp-content/uploads/2025/10/spark-llamacpp-bench.html",
    ),
    Published(
        "DGX Spark", "128GB", "85GB/s", "gpt-oss-120b", 57.8, 2438,
        "https://forums.developer.nvidia.com/t/llama-cpp-experimental-native-mxfp4-support-for-blackwell-pr/355639",
    ),
)  # fmt: skip
"""Speeds in tokens/s. A memory rate that its source does not give is assumed, and the GPU then holds all experts."""


def predicted(case):
    """Return the decode and prefill speeds in tokens/s."""
    with TemporaryDirectory() as directory:
        checkpoint = Checkpoint.open(MODELS[case.model](Path(directory)))
        sizes = placement_sizes(checkpoint)
        needs = needs_of(checkpoint)
    text = f'[nodes.pc]\ngpu = "{case.gpu}"\nram = "{case.ram}"\nmemory_rate = "{case.memory_rate}"'
    setting = setting_of(parse_topology(text, case.gpu), {}, sizes, even_use(sizes), needs)
    mesh = replace(setting, prompt_rows=PROMPT_TOKENS / setting.response_tokens).usual_mesh()
    times = request_times(mesh, sizes.exists[None])
    return 1 / times.decode.token_s[0], PROMPT_TOKENS / times.prefill_s[0]


def main():
    print(f"| GPU | model | decode, predicted / llama.cpp | prefill of {PROMPT_TOKENS:,} |")
    print("|---|---|---|---|")
    for case in PUBLISHED:
        decode, prefill = predicted(case)
        prefills = f"{prefill:,.0f} / {case.prefill:,.0f}" if case.prefill else ""
        print(f"| [{case.gpu}]({case.source}) | {case.model} | {decode:.0f} / {case.decode:.0f} | {prefills} |")


if __name__ == "__main__":
    main()
