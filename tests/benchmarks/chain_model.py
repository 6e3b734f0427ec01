"""Write the model of the chains in docs/benchmarks.md: ``python -m tests.benchmarks.chain_model MODEL.gguf [EXPERTS]``.

It has 32 experts per layer by default. The published model has 128.
"""

import sys
from dataclasses import replace
from pathlib import Path

from meshmoe.lab.models.random_gguf import GGUF_SHAPES, _experts, make_random_gguf

if __name__ == "__main__":
    whole, count = GGUF_SHAPES["qwen3-30b"], int(sys.argv[2]) if sys.argv[2:] else 32
    settings = {**whole.settings, "expert_count": count}
    experts = whole.experts | _experts(count, 768, whole.hidden)
    shape = replace(whole, vocabulary=4096, settings=settings, experts=experts)
    make_random_gguf(Path(sys.argv[1]), shape, "Q4_0", layers=12)
