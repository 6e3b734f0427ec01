"""A node's start imports no more than it needs, and reads transformers' source only once."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import sys
scans = []
sys.addaudithook(lambda event, args: event == "open" and str(args[0]).endswith("modeling_bart.py") and scans.append(1))
import meshmoe.model.quick_imports
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.checkpoint import Checkpoint
Checkpoint.open(bundled_model_dir())
import torch
torch.cat([torch.empty(2, device="meta")] * 2) * 2  # as Gemma 4's RoPE is built
import transformers
print(len(scans), [name for name in ("sympy", "scipy") if name in sys.modules], len(dir(transformers)))
"""


@pytest.mark.slow
def test_the_models_of_transformers_are_scanned_once_and_again_after_damage(tmp_path):
    def start():
        environment = os.environ | {"XDG_CACHE_HOME": str(tmp_path)}
        return subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment, text=True).split(" ", 1)

    scans, rest = start()
    assert scans == "1"
    assert rest.startswith("[] ")
    assert start() == ["0", rest]
    cache = tmp_path / "meshmoe" / "imports"
    cache.write_bytes(cache.read_bytes()[:1000])
    assert start() == ["1", rest]
