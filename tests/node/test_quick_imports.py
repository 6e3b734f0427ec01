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


NODE_IMPORTS = """
import sys
import meshmoe.cli.serve, meshmoe.model.quick_imports, meshmoe.api.http.server
print(*sys.modules)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info < (3, 15), reason="imports are lazy from Python 3.15 on")
def test_a_start_imports_a_bounded_number_of_modules():
    modules = subprocess.check_output([sys.executable, "-c", NODE_IMPORTS], text=True).split()
    packages = [name.partition(".")[0] for name in modules]
    assert not {"networkx", "sympy", "scipy", "gguf", "pypdfium2"}.intersection(packages)
    assert packages.count("meshmoe") <= 800
    assert len(modules) <= 2900
