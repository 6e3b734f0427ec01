"""Write the model of the chains in docs/benchmarks.md: ``python -m tests.benchmarks.chain_model MODEL.gguf``."""

import sys
from dataclasses import replace
from pathlib import Path

from meshmoe.lab.models.random_gguf import GGUF_SHAPES, _experts, make_random_gguf

if __name__ == "__main__":
    whole = GGUF_SHAPES["qwen3-30b"]
    settings = {**whole.settings, "expert_count": 32}
    shape = replace(whole, vocabulary=4096, settings=settings, experts=whole.experts | _experts(32, 768, whole.hidden))
    make_random_gguf(Path(sys.argv[1]), shape, "Q4_0", layers=12)
